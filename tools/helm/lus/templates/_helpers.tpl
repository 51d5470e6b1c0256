{{/* The labels that select the pods of the component in the argument. */}}
{{- define "lus.labels" -}}
{app.kubernetes.io/name: lus, app.kubernetes.io/component: {{ . }}}
{{- end }}

{{/* The daemon ID for the node name in the argument, as tools/container/lusd-of-host derives it. */}}
{{- define "lus.id" -}}
{{ splitList "." . | first }}
{{- end }}

{{- define "lus.pool" -}}
{{ .Values.options.lus_pool | default ".lus" }}
{{- end }}

{{/* All pods use the gateways' nodes and their network, so only those nodes need the image and access to Ceph. */}}
{{- define "lus.pod" -}}
hostNetwork: true
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "lus.onGateways" -}}
requiredDuringSchedulingIgnoredDuringExecution:
  nodeSelectorTerms:
    {{- range sortAlpha .Values.nodes }}
    - matchFields: [{key: metadata.name, operator: In, values: [{{ quote . }}]}]
    {{- end }}
{{- end }}

{{/* The settings of a container that runs lus. The list of mounts comes last, so that a template can extend it. */}}
{{- define "lus.adminContainer" -}}
image: {{ quote .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
env:
  - {name: PATH, value: "/opt/lus:/usr/sbin:/usr/bin:/sbin:/bin"}
  - {name: CEPH_CONF, value: /dev/null}
  - {name: LUS_POOL, value: {{ include "lus.pool" . | quote }}}
resources:
  requests: {cpu: 10m, memory: 64Mi}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: scripts, mountPath: /opt/lus}
  - {name: rook, mountPath: /etc/lus}
{{- end }}

{{/*
The source of the file mon_host in a projected volume. The choice is a value and not a lookup: Rook creates the Secret for
an external cluster when its monitors change, and the next upgrade would then restart all daemons.
*/}}
{{- define "lus.monitors" -}}
{{- if .Values.external -}}
configMap: {name: rook-ceph-mon-endpoints, items: [{key: data, path: mon_host}]}
{{- else -}}
secret: {name: rook-ceph-config, items: [{key: mon_host, path: mon_host}]}
{{- end }}
{{- end }}

{{- define "lus.adminVolumes" -}}
- name: scripts
  configMap: {name: lus-scripts, defaultMode: 0555}
- name: rook
  projected:
    defaultMode: 0400
    sources:
      - {{ include "lus.monitors" . }}
      {{- if .Values.keySecret }}
      - secret: {name: {{ quote .Values.keySecret }}, items: [{key: lus-admin, path: key}]}
      {{- else }}
      - secret: {name: rook-ceph-client-lus-admin, items: [{key: userKey, path: key}]}
      {{- end }}
{{- end }}

{{- define "lus.backupVolume" -}}
- name: backups
  {{- if .Values.backup.claim }}
  persistentVolumeClaim: {claimName: {{ quote .Values.backup.claim }}}
  {{- else }}
  hostPath: {path: {{ quote .Values.backup.hostPath }}, type: DirectoryOrCreate}
  {{- end }}
{{- end }}
