{{- if .Values.monitoring.enabled }}
{{- $labels := merge (dict) .Values.monitoring.labels (include "lus.labels" "monitoring" | fromYaml) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: lus
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  # The alerts expect job="lus".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{ include "lus.labels" "daemon" }}
  podMetricsEndpoints:
    - port: metrics
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: lus
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "files/lus-alerts.yml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: lus-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict) $labels (dict "grafana_dashboard" "1") | toJson }}
data: {{- (.Files.Glob "files/lus-dashboard.json").AsConfig | nindent 2 }}
{{- end }}
