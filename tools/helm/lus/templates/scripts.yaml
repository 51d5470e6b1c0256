apiVersion: v1
kind: ConfigMap
metadata:
  name: lus-scripts
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "tools" }}
data:
  {{- (.Files.Glob "files/{lus,await-daemons}").AsConfig | nindent 2 }}
