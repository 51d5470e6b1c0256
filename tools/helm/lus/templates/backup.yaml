{{- if .Values.backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: lus-backup
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "backup" }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  # A Job that hangs must not prevent the later ones.
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{ include "lus.labels" "backup" }}
        spec:
          {{- include "lus.pod" . | nindent 10 }}
          tolerations: {{ toJson .Values.tolerations }}
          affinity:
            # A restore runs in lus-tools, which must see the same directory.
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {{ include "lus.labels" "tools" }}
          restartPolicy: Never
          containers:
            - name: lus
              command: [lus, map, backup, /backups, --keep={{ int .Values.backup.keep }}]
              {{- include "lus.adminContainer" . | nindent 14 }}
                - {name: backups, mountPath: /backups}
          volumes:
            {{- include "lus.adminVolumes" . | nindent 12 }}
            {{- include "lus.backupVolume" . | nindent 12 }}
{{- end }}
