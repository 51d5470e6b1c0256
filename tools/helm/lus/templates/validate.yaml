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
{{- range list "id" "name" "key" "keyfile" "keyring" "mon_host" }}
  {{- if hasKey $.Values.options . }}
    {{- fail (printf "remove options.%s: the users and the monitors come from Rook" .) }}
  {{- end }}
{{- end }}
{{- if eq (int .Values.ports.metrics) (int .Values.ports.peers) }}
  {{- fail "ports.metrics and ports.peers must differ" }}
{{- end }}
{{- /* Without a connection, as in `helm template`, every lookup is empty. */}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
  {{- if not (lookup "v1" "Secret" .Release.Namespace "rook-ceph-config") }}
    {{- fail (printf "the namespace %s has no Secret rook-ceph-config; use the namespace of a running CephCluster that is not external" .Release.Namespace) }}
  {{- end }}
  {{- range .Values.nodes }}
    {{- if not (lookup "v1" "Node" "" .) }}
      {{- fail (printf "there is no node %s; see `kubectl get nodes`" .) }}
    {{- end }}
  {{- end }}
{{- end }}
