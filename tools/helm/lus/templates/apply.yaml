{{- if .Values.spec.configMap }}
apiVersion: batch/v1
kind: Job
metadata:
  name: lus-apply
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "apply" }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # Rook may still be changing the administrator's key or caps for the same upgrade.
  backoffLimit: 2
  # Helm leaves a pending hook behind, which must not apply the spec long after a failed upgrade.
  activeDeadlineSeconds: {{ int .Values.spec.deadlineSeconds }}
  # `helm uninstall` does not remove hooks.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{ include "lus.labels" "apply" }}
    spec:
      {{- include "lus.pod" . | nindent 6 }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        nodeAffinity: {{- include "lus.onGateways" . | nindent 10 }}
      restartPolicy: Never
      containers:
        - name: lus
          command:
            - sh
            - -ec
            - |
              await-daemons {{- range .Values.nodes }} {{ include "lus.id" . }}{{ end }}
              lus apply -i /spec/lus.yaml {{- if .Values.spec.prune }} --prune{{ end }} {{- with .Values.spec.confirm }} --confirm {{ join "," . }}{{ end }}
          {{- include "lus.adminContainer" . | nindent 10 }}
            - {name: spec, mountPath: /spec}
      volumes:
        {{- include "lus.adminVolumes" . | nindent 8 }}
        - name: spec
          projected:
            defaultMode: 0400
            sources:
              - configMap: {name: {{ quote .Values.spec.configMap }}}
              {{- with .Values.spec.secret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
{{- end }}
