{{- if and (has "disabled" (list .Values.tls.mode .Values.tls.betweenNodes)) (has "enforcing" (list .Values.tls.mode .Values.tls.betweenNodes)) }}
{{- fail "tls.mode and tls.betweenNodes cannot be disabled and enforcing; set both to disabled, or one to permissive" }}
{{- end }}
{{- /*
Generated secrets are read back from the cluster, so that an upgrade does not change them. They also outlive the release,
as its volumes do.
*/}}
{{- if not .Values.access.existingSecret }}
{{- $named := list . "access" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (include "quorate.name" $named)).data }}
{{- if not $data }}
{{- $admin := printf "access_key = \"administrator\"\nsecret_key = \"%s\"\n" (randAlphaNum 48) }}
{{- $data = dict "cluster.secret" (randAlphaNum 64 | b64enc) "admin.toml" (b64enc $admin) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" $named | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{ toJson $data }}
{{- end }}
{{- if not .Values.tls.existingSecret }}
{{- $named := list . "ca" }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (include "quorate.name" $named)).data }}
{{- $ca := "" }}
{{- if $kept }}
{{- $ca = buildCustomCert (get $kept "ca.crt") (get $kept "ca.key") }}
{{- else }}
{{- $ca = genCA (include "quorate.name" $named) 3650 }}
{{- end }}
{{- $hosts := list }}
{{- range $set := append .Values.groups (dict "name" "namesrv" "replicas" .Values.nameServers.replicas) }}
{{- $service := include "quorate.name" (list $ $set.name) }}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace }}
{{- $hosts = concat $hosts (list $service $qualified (printf "%s.svc" $qualified)) }}
{{- $hosts = append $hosts (include "quorate.serviceHost" (list $ $set.name)) }}
{{- range until (int $set.replicas) }}
{{- $hosts = append $hosts (include "quorate.podHost" (list $ $set.name .)) }}
{{- end }}
{{- end }}
{{- $node := genSignedCert (include "quorate.prefix" .) list $hosts (int .Values.tls.days) $ca }}
---
# No pod mounts the authority's key.
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" $named | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  ca.crt: {{ b64enc $ca.Cert }}
  ca.key: {{ b64enc $ca.Key }}
---
# Every upgrade issues a new certificate, which renews it and covers new Raft groups. Nodes load it without a restart.
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list . "tls") | nindent 2 }}
type: kubernetes.io/tls
data:
  # The key alternate.crt exists only while the authority is being replaced.
  ca.crt: {{ printf "%s\n%s" (trim $ca.Cert) (get (default dict $kept) "alternate.crt" | b64dec) | b64enc }}
  tls.crt: {{ b64enc $node.Cert }}
  tls.key: {{ b64enc $node.Key }}
{{- end }}
