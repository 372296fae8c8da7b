{{- if and (has "disabled" (list .Values.tls.mode .Values.tls.betweenNodes)) (has "enforcing" (list .Values.tls.mode .Values.tls.betweenNodes)) }}
{{- fail "tls.mode and tls.betweenNodes cannot be disabled and enforcing; set both to disabled, or one to permissive" }}
{{- end }}
{{- /* The chart of 0.4.0 rendered this Secret. Helm deletes it unless it is marked as kept, which the Job would do. */}}
{{- $tls := include "quorate.name" (list . "tls") }}
{{- if eq $tls (.Values.tls.existingSecret | default "") }}
{{- $live := lookup "v1" "Secret" .Release.Namespace $tls | dig "metadata" "annotations" dict }}
{{- if and (eq (get $live "meta.helm.sh/release-name") .Release.Name) (ne (get $live "helm.sh/resource-policy") "keep") }}
{{- fail (printf "this upgrade would delete the Secret %s, which tls.existingSecret names; first run `kubectl annotate secret %s --namespace %s --overwrite helm.sh/resource-policy=keep`" $tls $tls .Release.Namespace) }}
{{- end }}
{{- end }}
{{- /*
Helm stores what the chart renders in each revision, and a rollback applies it again. So the chart renders no Secret. A Job
writes them in the cluster before each installation and upgrade, which also works where `lookup` finds nothing.
*/}}
{{- $names := dict }}
{{- $hosts := list }}
{{- if not .Values.access.existingSecret }}
{{- $_ := set $names "access" (include "quorate.name" (list . "access")) }}
{{- end }}
{{- if not .Values.tls.existingSecret }}
{{- $_ := set $names "ca" (include "quorate.name" (list . "ca")) }}
{{- $_ := set $names "tls" $tls }}
{{- range $set := append .Values.groups (dict "name" "namesrv" "replicas" .Values.nameServers.replicas) }}
{{- $service := include "quorate.name" (list $ $set.name) }}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace }}
{{- $hosts = concat $hosts (list $service $qualified (printf "%s.svc" $qualified)) }}
{{- $hosts = append $hosts (include "quorate.serviceHost" (list $ $set.name)) }}
{{- range until (int $set.replicas) }}
{{- $hosts = append $hosts (include "quorate.podHost" (list $ $set.name .)) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $names }}
{{- $metadata := include "quorate.metadata" (list . "secrets") | fromYaml }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $before := merge (dict "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook)) $metadata }}
{{- $labels := pick $metadata.labels "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
{{- $wanted := merge (dict "namespace" .Release.Namespace "labels" $labels "hosts" $hosts "days" (int .Values.tls.days)) $names }}
{{- $selector := include "quorate.selector" (list . "secrets" "") }}
{{- $pod := include "quorate.secretsPod" (list . $selector $metadata.name $wanted) }}
{{- $account := lookup "v1" "ServiceAccount" .Release.Namespace (include "quorate.serviceAccount" .) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $before }}
# The image may be available only with the pull secrets of the nodes' account.
imagePullSecrets: {{ dig "imagePullSecrets" list $account | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $before }}
rules:
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [patch], resourceNames: {{ values $names | sortAlpha | toJson }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $before }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $metadata.name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
{{- /* `kubectl apply` knows no hooks, and cannot change a Job. For it, the name follows the pod, and the Job expires. */}}
metadata: {{ merge (dict "name" (printf "%s-%.8s" $metadata.name (sha256sum $pod)) "annotations" $hook) $metadata | toJson }}
spec:
  backoffLimit: 3
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}
