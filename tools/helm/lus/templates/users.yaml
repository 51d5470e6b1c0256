{{- /* The daemons get the caps of `lus daemon auth`. Rook stores each key in the Secret rook-ceph-client-NAME. */}}
{{- $osd := list }}
{{- range .Values.pools }}
  {{- $osd = append $osd (printf "profile rbd pool=%s" (replace "/" " namespace=" .)) }}
{{- end }}
{{- $osd = append $osd (printf "allow rwx pool=%s" (include "lus.pool" .)) | join ", " }}
{{- $mon := "profile rbd, allow r" }}
{{- $users := dict }}
{{- range .Values.nodes }}
  {{- $_ := set $users (printf "lus.%s" (include "lus.id" .)) (dict "mon" $mon "mgr" "profile rbd" "osd" $osd) }}
{{- end }}
{{- /* The administrator also runs `lus init` and `lus health mute`, and compares the daemons' caps with a new disk's pool. */}}
{{- range list "'osd pool create'" "'osd pool application enable'" "'health mute'" "'health unmute'" "'auth get' with entity prefix client.lus." }}
  {{- $mon = printf "%s, allow command %s" $mon . }}
{{- end }}
{{- $_ := set $users "lus-admin" (dict "mon" $mon "mgr" "profile rbd, allow r" "osd" $osd) }}
{{- if .Values.keySecret }}
{{- /* No pod uses this script. doc/rook.md extracts it by its indentation. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: lus-users
  namespace: {{ .Release.Namespace }}
  labels: {{ include "lus.labels" "user" }}
data:
  lus-users.sh: |
    # Creates the users of LUS or updates their caps, and writes their keys into the directory lus-keys.
    set -eu
    umask 077
    mkdir -p lus-keys
    user() {
        name=$1
        shift
        if ceph auth get "client.$name" >/dev/null 2>&1; then
            ceph auth caps "client.$name" "$@"
        fi
        key=$(ceph auth get-or-create-key "client.$name" "$@")
        printf %s "$key" >"lus-keys/$name"
    }
    {{- range $name, $caps := $users }}
    user {{ $name }} {{- range $service, $cap := $caps }} {{ $service }} "{{ regexReplaceAll "[$`\"\\\\]" $cap "\\$0" }}"{{ end }}
    {{- end }}
{{- else }}
{{- range $name, $caps := $users }}
---
apiVersion: ceph.rook.io/v1
kind: CephClient
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{ include "lus.labels" "user" }}
spec:
  caps: {{- toYaml $caps | nindent 4 }}
  {{- with $.Values.cephx }}
  security:
    cephx: {{ toJson . }}
  {{- end }}
{{- end }}
{{- end }}
