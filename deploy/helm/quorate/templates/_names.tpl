{{/* The prefix of every object's name. */}}
{{- define "quorate.prefix" -}}
{{ contains "quorate" .Release.Name | ternary .Release.Name (printf "%s-quorate" .Release.Name) }}
{{- end }}

{{/* The name of an object. Takes (root, suffix). */}}
{{- define "quorate.name" -}}
{{- $name := printf "%s-%s" (include "quorate.prefix" (first .)) (last .) }}
{{- if gt (len $name) 52 }}
{{- fail (printf "%s is longer than the 52 characters that a StatefulSet allows; shorten the name of the release or of the Raft group" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The DNS name of a Service. Takes (root, suffix). */}}
{{- define "quorate.serviceHost" -}}
{{ include "quorate.name" . }}.{{ (first .).Release.Namespace }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{/* The DNS name of a pod. Takes (root, "namesrv" or the name of a Raft group, index). */}}
{{- define "quorate.podHost" -}}
{{ include "quorate.name" (initial .) }}-{{ last . }}.{{ include "quorate.serviceHost" (list (first .) "nodes") }}
{{- end }}

{{/* The labels that select pods. Takes (root, component, name of the Raft group or ""). */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- with last . }}
quorate/group: {{ quote . }}
{{- end }}
{{- end }}

{{/* The name and labels of an object. Takes (root, suffix). */}}
{{- define "quorate.metadata" -}}
name: {{ include "quorate.name" . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: quorate
  app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
  app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}
