{{/* The fields that all pods share. Takes (root, selector, user id, whether the pods must be on different machines). */}}
{{- define "quorate.podBasics" -}}
{{- $values := (first .).Values }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml (index . 1))) }}
{{- $zones := merge (dict "topologyKey" "topology.kubernetes.io/zone") $term -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: {{ index . 2 }}
  runAsGroup: {{ index . 2 }}
  fsGroup: {{ index . 2 }}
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
{{- $installed := dig "metadata" "annotations" "quorate/members" $members (lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name) }}
{{- if ne $installed $members }}
{{- fail (printf "%s was created with the members \"%s\", and cannot become \"%s\" without risking its data; restore replicas, clusterName and clusterDomain, and add a Raft group to grow" $name $installed $members) }}
{{- end }}
{{- $access := $values.access.existingSecret | default (include "quorate.name" (list $root "access")) -}}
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
spec:
  serviceName: {{ include "quorate.name" (list $root "nodes") }}
  replicas: {{ int .replicas }}
  # No member becomes ready without the others, so they must start together. Updates still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- .selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- .selector | nindent 8 }}
        quorate/node: "true"
      annotations:
        {{- merge (dict "quorate/config" (sha256sum .restarts)) $values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "quorate.podBasics" (list $root .selector 10001 (eq $values.antiAffinity "required")) | nindent 6 }}
      terminationGracePeriodSeconds: {{ .values.terminationGracePeriodSeconds | default 90 | int }}
      containers:
        - name: quorate
          image: {{ printf "%s:%s" $values.image.repository ($values.image.tag | default $root.Chart.AppVersion) | quote }}
          imagePullPolicy: {{ $values.image.pullPolicy }}
          args: [serve, "{{ .node }}$(POD_INDEX)", --auto]
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - {name: QUORATE_CONFIG, value: /etc/quorate/config/cluster.toml}
            # This key exists only while the cluster secret is being rotated.
            - name: QUORATE__CLUSTER__ALTERNATE_SECRET
              valueFrom:
                secretKeyRef: {name: {{ quote $access }}, key: alternate.secret, optional: true}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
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
          {{- include "quorate.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: config, mountPath: /etc/quorate/config, readOnly: true}
            - {name: access, mountPath: /etc/quorate/access, readOnly: true}
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      # A node rejects secrets that all users can read. The mode 288 is 0440.
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: access, secret: {secretName: {{ quote $access }}, defaultMode: 288}}
        - name: tls
          secret:
            secretName: {{ $values.tls.existingSecret | default (include "quorate.name" (list $root "tls")) | quote }}
            defaultMode: 288
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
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
