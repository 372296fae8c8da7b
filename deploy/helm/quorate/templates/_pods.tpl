{{/* The fields that all pods share. Takes (root, selector, user id, whether the pods must be on different machines). */}}
{{- define "quorate.podBasics" -}}
{{- $values := (first .).Values }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml (index . 1))) }}
{{- $zones := merge (dict "topologyKey" "topology.kubernetes.io/zone") $term -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if not $values.platformAssignsIds }}
  runAsUser: {{ index . 2 }}
  runAsGroup: {{ index . 2 }}
  fsGroup: {{ index . 2 }}
  {{- end }}
  # Otherwise the kubelet changes the mode of every log segment at every start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
affinity:
  podAntiAffinity:
    {{- if last . }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
    {{- end }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 100, podAffinityTerm: {{ toJson $term }}}
      - {weight: 50, podAffinityTerm: {{ toJson $zones }}}
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
{{- end }}

{{- define "quorate.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A PodDisruptionBudget that lets one pod at a time be evicted. Takes (root, suffix, selector). */}}
{{- define "quorate.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "quorate.metadata" (initial .) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- last . | nindent 6 }}
{{- end }}

{{/* Always set, because Kubernetes restores a removed `serviceAccountName` from the deprecated `serviceAccount`. */}}
{{- define "quorate.serviceAccount" -}}
{{ .Values.serviceAccountName | default "default" }}
{{- end }}

{{/* The fields that all containers of Quorate's image share. */}}
{{- define "quorate.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "quorate.containerSecurity" . }}
{{- end }}

{{- define "quorate.jobPodAnnotations" -}}
{{ mergeOverwrite dict (.Values.podAnnotations | default dict) (.Values.jobPodAnnotations | default dict) | toJson }}
{{- end }}

{{/* The pod template of the Job in secrets.yaml. Takes (root, selector, service account, the script's argument). */}}
{{- define "quorate.secretsPod" -}}
{{- $root := first . -}}
metadata:
  labels:
    {{- index . 1 | nindent 4 }}
  annotations: {{ include "quorate.jobPodAnnotations" $root }}
spec:
  {{- include "quorate.podBasics" (list $root (index . 1) 10001 false) | nindent 2 }}
  serviceAccountName: {{ index . 2 }}
  automountServiceAccountToken: true
  restartPolicy: Never
  containers:
    - name: secrets
      command: [python, -I, -c, {{ $root.Files.Get "files/write_secrets.py" | toJson }}]
      args: [{{ last . | toJson | toJson }}]
      resources: {{ toJson $root.Values.nameServers.resources }}
      {{- include "quorate.image" $root | nindent 6 }}
{{- end }}

{{/* The fields of a container that runs `quorate`, except `env`. Takes (root, whether it has the data volume). */}}
{{- define "quorate.container" -}}
{{ include "quorate.image" (first .) }}
volumeMounts:
  {{- if last . }}
  - {name: data, mountPath: /var/lib/quorate}
  {{- end }}
  - {name: config, mountPath: /etc/quorate/config, readOnly: true}
  - {name: access, mountPath: /etc/quorate/access, readOnly: true}
  - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- range (first .).Values.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "quorate.accessSecret" -}}
{{ .Values.access.existingSecret | default (include "quorate.name" (list . "access")) | quote }}
{{- end }}

{{/* The environment variables of every container of Quorate's image. */}}
{{- define "quorate.env" -}}
- {name: QUORATE_CONFIG, value: /etc/quorate/config/cluster.toml}
# This key exists only while the cluster secret is being rotated.
- name: QUORATE__CLUSTER__ALTERNATE_SECRET
  valueFrom:
    secretKeyRef: {name: {{ include "quorate.accessSecret" . }}, key: alternate.secret, optional: true}
{{- range .Values.env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The `envFrom` of a container that uses object storage. */}}
{{- define "quorate.objectStorage" -}}
{{- with (.Values.objectStorage).existingSecret }}[{secretRef: {name: {{ quote . }}}}]{{ else }}[]{{ end }}
{{- end }}

{{/*
The volumes that "quorate.container" mounts, except the data volume. Takes (root, suffix of the ConfigMap).
A node rejects secrets that all users can read. The mode 288 is 0440.
*/}}
{{- define "quorate.volumes" -}}
{{- $root := first . -}}
- {name: config, configMap: {name: {{ include "quorate.name" . }}}}
- {name: access, secret: {secretName: {{ include "quorate.accessSecret" $root }}, defaultMode: 288}}
- name: tls
  secret:
    secretName: {{ $root.Values.tls.existingSecret | default (include "quorate.name" (list $root "tls")) | quote }}
    defaultMode: 288
- {name: tmp, emptyDir: {sizeLimit: 64Mi}}
{{- range $root.Values.volumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The pod template of a name server or broker. Takes the dictionary of "quorate.nodes". */}}
{{- define "quorate.nodePod" -}}
{{- $root := .root }}
{{- $values := $root.Values }}
{{- $index := dict "name" "POD_INDEX" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.labels['apps.kubernetes.io/pod-index']")) -}}
metadata:
  labels:
    {{- .selector | nindent 4 }}
    quorate/node: "true"
  annotations:
    {{- merge (dict "quorate/config" (sha256sum .restarts)) $values.podAnnotations | toYaml | nindent 4 }}
spec:
  {{- include "quorate.podBasics" (list $root .selector 10001 (eq $values.antiAffinity "required")) | nindent 2 }}
  serviceAccountName: {{ include "quorate.serviceAccount" $root | quote }}
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: {{ .values.terminationGracePeriodSeconds | default 90 | int }}
  {{- if ($values.restore).from }}
  initContainers:
    - name: restore
      args: [restore, {{ quote $values.restore.from }}, --node, "{{ .node }}$(POD_INDEX)", --auto]
      env:
        - {{ toJson $index }}
        {{- include "quorate.env" $root | nindent 8 }}
      envFrom: {{ include "quorate.objectStorage" $root }}
      resources: {{ toJson .values.resources }}
      {{- include "quorate.container" (list $root true) | nindent 6 }}
  {{- end }}
  containers:
    - name: quorate
      args: [serve, "{{ .node }}$(POD_INDEX)", --auto]
      env:
        - {{ toJson $index }}
        {{- include "quorate.env" $root | nindent 8 }}
      ports:
        {{- range $port, $number := .ports }}
        - {name: {{ $port }}, containerPort: {{ $number }}}
        {{- end }}
        - {name: metrics, containerPort: 9464}
      # The HTTP port opens once the log has been replayed, which may take up to an hour here.
      startupProbe:
        httpGet: {path: /health/alive, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 1800
      livenessProbe:
        httpGet: {path: /health/alive, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /health/ready, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 3
      resources: {{ toJson .values.resources }}
      {{- include "quorate.container" (list $root true) | nindent 6 }}
  volumes:
    {{- include "quorate.volumes" (list $root .suffix) | nindent 4 }}
{{- end }}

{{/*
Fails if a rolling update of a StatefulSet would leave it without a majority. Takes (root, name, replicas).

Kubernetes replaces the pods from the highest number down. It waits for those that it has replaced, but not for pods with
lower numbers that are down.
*/}}
{{- define "quorate.checkQuorum" -}}
{{- $replicas := last . }}
{{- $down := list }}
{{- $ignored := list }}
{{- range $index := until $replicas }}
{{- $name := printf "%s-%d" (index $ 1) $index }}
{{- $pod := lookup "v1" "Pod" (first $).Release.Namespace $name }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
{{- $isReady = true }}
{{- end }}
{{- end }}
{{- if $isReady }}
{{- $ignored = $down }}
{{- else }}
{{- $down = append $down $name }}
{{- end }}
{{- end }}
{{- if and $ignored (ge (len $ignored) (div $replicas 2)) }}
{{- fail (printf "this upgrade restarts the pods of %s, which would lose its quorum, because these are not ready: %s. Repair them first. If they need this upgrade, add --set updateStrategy=OnDelete, delete them, and upgrade again once they are ready" (index . 1) (join ", " $ignored)) }}
{{- end }}
{{- end }}

{{/*
The ConfigMap, StatefulSet and budget of the name servers or of one Raft group. Takes a dictionary:
  root, suffix, selector, replicas
  values    `nameServers` or `brokers`
  node      the node's name without its number
  ports     the container's ports by name
  config    the text of cluster.toml
  restarts  the text whose changes must restart the pods
*/}}
{{- define "quorate.nodes" -}}
{{- $root := .root }}
{{- $values := $root.Values }}
{{- $named := list $root .suffix }}
{{- $name := include "quorate.name" $named }}
{{- $members := printf "%d of cluster %s in %s" (int .replicas) $values.clusterName $values.clusterDomain }}
{{- $existing := lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name }}
{{- $installed := dig "metadata" "annotations" "quorate/members" $members $existing }}
{{- if ne $installed $members }}
{{- fail (printf "%s was created with the members \"%s\", and cannot become \"%s\" without risking its data; restore replicas, clusterName and clusterDomain, and add a Raft group to grow" $name $installed $members) }}
{{- end }}
{{- $pod := include "quorate.nodePod" . }}
{{- /* `helm upgrade --reuse-values` leaves out the values that the previous chart lacked. */}}
{{- $strategy := $values.updateStrategy | default "RollingUpdate" }}
{{- $revision := sha256sum (print $strategy $pod) }}
{{- if and $existing (eq $strategy "RollingUpdate") (ne $revision (dig "metadata" "annotations" "quorate/revision" "" $existing)) }}
{{- include "quorate.checkQuorum" (list $root $name (int .replicas)) }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" $named | nindent 2 }}
data:
  cluster.toml: |
    {{- .config | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" $named | nindent 2 }}
  annotations:
    quorate/members: {{ quote $members }}
    quorate/revision: {{ quote $revision }}
spec:
  serviceName: {{ include "quorate.name" (list $root "nodes") }}
  replicas: {{ int .replicas }}
  # No member becomes ready without the others, so they must start together. Updates still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  updateStrategy:
    type: {{ $strategy }}
    {{- if eq $strategy "OnDelete" }}
    rollingUpdate: null
    {{- end }}
  selector:
    matchLabels:
      {{- .selector | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .values.storage.size }}}
---
{{ include "quorate.budget" (append $named .selector) }}
{{- end }}
