apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lus
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "daemon" }}
spec:
  selector:
    matchLabels: {{ include "lus.labels" "daemon" }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {{ include "lus.labels" "daemon" }}
    spec:
      {{- include "lus.pod" . | nindent 6 }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        nodeAffinity: {{- include "lus.onGateways" . | nindent 10 }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      # The group ceph, with which lusd reads its key.
      securityContext: {fsGroup: 167}
      containers:
        - name: lusd
          image: {{ quote .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args:
            # The readiness probe and Prometheus use this address.
            - --lus-metrics-address=$(NODE_IP)
            {{- if not (hasKey .Values.options "lus_peer_address") }}
            # Towards monitors on the pod network, a node may use an address that the other nodes cannot reach.
            - --lus-peer-address=$(NODE_IP)
            {{- end }}
            {{- range $name, $value := .Values.options }}
            - {{ printf "--%s=%s" (replace "_" "-" $name) (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: LUS_KEY_FILE, value: /etc/lus/keys/$(NODE_NAME)}
            - {name: LUS_MON_HOST_FILE, value: /etc/lus/mon_host}
            - {name: LUS_METRICS_PORT, value: {{ quote .Values.ports.metrics }}}
            - {name: LUS_PEER_PORT, value: {{ quote .Values.ports.peers }}}
          ports:
            - {name: metrics, containerPort: {{ .Values.ports.metrics }}}
            - {name: peers, containerPort: {{ .Values.ports.peers }}}
          # An upgrade replaces all unready pods at once, so readiness must not depend on Ceph or on other daemons.
          # There is no liveness probe, because lusd restarts itself.
          readinessProbe:
            httpGet: {port: metrics, path: /}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 15
          resources: {{ toJson .Values.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
              # The entry point needs the first four to run lusd as the user ceph.
              add: [CHOWN, KILL, SETGID, SETUID{{ if .Values.floatingPortals }}, NET_ADMIN, NET_RAW{{ end }}]
          volumeMounts:
            - {name: rook, mountPath: /etc/lus}
            - {name: run, mountPath: /var/run/ceph}
            - {name: crash, mountPath: /var/lib/ceph/crash}
      volumes:
        - {name: run, emptyDir: {}}
        - {name: crash, emptyDir: {}}
        - name: rook
          projected:
            defaultMode: 0440
            sources:
              - {{ include "lus.monitors" . }}
              # The keys are optional, or one missing Secret would block the pods of all nodes.
              {{- range sortAlpha .Values.nodes }}
              {{- if $.Values.keySecret }}
              - secret: {name: {{ quote $.Values.keySecret }}, optional: true, items: [{key: lus.{{ include "lus.id" . }}, path: keys/{{ . }}}]}
              {{- else }}
              - secret: {name: rook-ceph-client-lus.{{ include "lus.id" . }}, optional: true, items: [{key: userKey, path: keys/{{ . }}}]}
              {{- end }}
              {{- end }}
