apiVersion: apps/v1
kind: Deployment
metadata:
  name: lus-tools
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "tools" }}
spec:
  selector:
    matchLabels: {{ include "lus.labels" "tools" }}
  template:
    metadata:
      labels: {{ include "lus.labels" "tools" }}
    spec:
      {{- include "lus.pod" . | nindent 6 }}
      tolerations:
        # By default, the pod would stay on a lost node for five minutes.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
      affinity:
        nodeAffinity:
          {{- include "lus.onGateways" . | nindent 10 }}
          # This keeps the backups on one node.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchFields: [{key: metadata.name, operator: In, values: [{{ first .Values.nodes | quote }}]}]
      containers:
        - name: lus
          command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          workingDir: /backups
          {{- include "lus.adminContainer" . | nindent 10 }}
            - {name: backups, mountPath: /backups}
      volumes:
        {{- include "lus.adminVolumes" . | nindent 8 }}
        {{- include "lus.backupVolume" . | nindent 8 }}
