{{- define "lus.initPod" -}}
{{ include "lus.pod" . }}
tolerations: {{ toJson .Values.tolerations }}
affinity:
  nodeAffinity: {{- include "lus.onGateways" . | nindent 4 }}
restartPolicy: OnFailure
containers:
  - name: lus
    command: [lus, init]
    {{- include "lus.adminContainer" . | nindent 4 }}
volumes: {{- include "lus.adminVolumes" . | nindent 2 }}
{{- end -}}
# This Job is no hook: `helm install --wait` runs hooks only when the daemons are ready, and they need the pool first.
# The pod of a Job is immutable, so the name changes with it. `lus init` keeps an existing pool and map.
apiVersion: batch/v1
kind: Job
metadata:
  name: lus-init-{{ include "lus.initPod" . | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "init" }}
spec:
  backoffLimit: 100
  template:
    metadata:
      labels: {{ include "lus.labels" "init" }}
    spec: {{- include "lus.initPod" . | nindent 6 }}
