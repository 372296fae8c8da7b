{{- $seen := dict }}
{{- range $group := .Values.groups }}
{{- if hasKey $seen $group.name }}
{{- fail (printf "groups: two Raft groups are called %s" $group.name) }}
{{- end }}
{{- $_ := set $seen $group.name true }}
{{- /*
A node's directory is named after the position of its group in cluster.toml. Each group comes first in its own file, so
that removing or reordering other groups never moves its data.
*/}}
{{- $ordered := list $group }}
{{- range $.Values.groups }}
{{- if ne .name $group.name }}
{{- $ordered = append $ordered . }}
{{- end }}
{{- end }}
---
{{ include "quorate.nodes" (dict
  "root" $ "suffix" $group.name "selector" (include "quorate.selector" (list $ "broker" $group.name))
  "replicas" $group.replicas "values" $.Values.brokers
  "node" (printf "%s/n" $group.name) "ports" (dict "clients" 10911 "vip" 10909 "peers" 10915)
  "config" (include "quorate.config" (list $ $ordered))
  "restarts" (include "quorate.config" (list $ (list $group)))
) }}
{{- end }}
