{{- /* The rules that values.schema.json cannot express or explain. */}}
{{- $nodes := dict }}
{{- range .Values.nodes }}
  {{- $id := include "lus.id" . }}
  {{- if hasKey $nodes $id }}
    {{- fail (printf "the nodes %s and %s would both run the daemon %s" (get $nodes $id) . $id) }}
  {{- end }}
  {{- $_ := set $nodes $id . }}
{{- end }}
{{- if hasKey .Values.options "lus_metrics_port" }}
  {{- fail "set ports.metrics instead of options.lus_metrics_port" }}
{{- end }}
{{- if hasKey .Values.options "lus_metrics_address" }}
  {{- fail "remove options.lus_metrics_address: the readiness probe needs the metrics at the node's address" }}
{{- end }}
{{- range list "id" "name" "key" "keyfile" "keyring" "mon_host" }}
  {{- if hasKey $.Values.options . }}
    {{- fail (printf "remove options.%s: the users and the monitors come from Rook" .) }}
  {{- end }}
{{- end }}
{{- if eq (int .Values.ports.metrics) (int .Values.ports.peers) }}
  {{- fail "ports.metrics and ports.peers must differ" }}
{{- end }}
{{- if and .Values.keySecret .Values.cephx }}
  {{- fail "remove cephx: Rook does not manage the keys in keySecret" }}
{{- end }}
{{- /* Without a connection, as in `helm template`, every lookup is empty. */}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
  {{- $namespace := .Release.Namespace }}
  {{- $endpoints := lookup "v1" "ConfigMap" $namespace "rook-ceph-mon-endpoints" }}
  {{- if .Values.external }}
    {{- if not $endpoints }}
      {{- fail (printf "the namespace %s has no ConfigMap rook-ceph-mon-endpoints; use the namespace into which you imported the external cluster" $namespace) }}
    {{- else if not (get ($endpoints.data | default dict) "data") }}
      {{- fail "the ConfigMap rook-ceph-mon-endpoints lists no monitors in its entry `data`" }}
    {{- end }}
  {{- else if not (lookup "v1" "Secret" $namespace "rook-ceph-config") }}
    {{- $remedy := empty $endpoints | ternary "use the namespace of a running CephCluster" "if its CephCluster is external, set `external: true`" }}
    {{- fail (printf "the namespace %s has no Secret rook-ceph-config; %s" $namespace $remedy) }}
  {{- end }}
  {{- $hasRookUsers := lookup "v1" "Secret" $namespace "rook-ceph-client-lus-admin" }}
  {{- if .Values.keySecret }}
    {{- if $hasRookUsers }}
      {{- fail "Rook has created the users of LUS, and would delete them with their CephClients; remove keySecret, or uninstall the chart before you create the users" }}
    {{- end }}
    {{- $secret := lookup "v1" "Secret" $namespace .Values.keySecret }}
    {{- if not $secret }}
      {{- fail (printf "the namespace %s has no Secret %s, which keySecret names; doc/rook.md shows how to create it" $namespace .Values.keySecret) }}
    {{- end }}
    {{- $users := list "lus-admin" }}
    {{- range keys $nodes | sortAlpha }}
      {{- $users = append $users (printf "lus.%s" .) }}
    {{- end }}
    {{- range $users }}
      {{- $key := get ($secret.data | default dict) . | b64dec }}
      {{- if not $key }}
        {{- fail (printf "the Secret %s has no entry %s with the key of client.%s; doc/rook.md shows how to add it" $.Values.keySecret . .) }}
      {{- else if not (regexMatch "^[A-Za-z0-9+/]{38,}=*\\s*$" $key) }}
        {{- fail (printf "the entry %s of the Secret %s is not a cephx key; store only the output of `ceph auth get-key client.%s`" . $.Values.keySecret .) }}
      {{- end }}
    {{- end }}
  {{- else if not $hasRookUsers }}
    {{- /* Rook's import script gives the operator the user client.healthchecker by default, which cannot run `ceph auth`. */}}
    {{- $user := get ((lookup "v1" "Secret" $namespace "rook-ceph-mon").data | default dict) "ceph-username" | b64dec }}
    {{- if or (contains "healthchecker" $user) (and .Values.external (not (has $user (list "" "admin" "client.admin")))) }}
      {{- fail (printf "Rook connects to Ceph as %s, and needs client.admin to create users; create them yourself and set keySecret, as in doc/rook.md" $user) }}
    {{- end }}
  {{- end }}
  {{- range .Values.nodes }}
    {{- if not (lookup "v1" "Node" "" .) }}
      {{- fail (printf "there is no node %s; see `kubectl get nodes`" .) }}
    {{- end }}
  {{- end }}
{{- end }}
