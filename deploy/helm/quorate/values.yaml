# docs/guides/containers.md explains these values, and values.schema.json validates them.

image:
  # Build this image from deploy/docker/Dockerfile, and push it to your registry.
  repository: quorate
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# These two are part of each Raft group's identity, and cannot change after the installation.
clusterName: DefaultCluster
clusterDomain: cluster.local

# Each Raft group is a StatefulSet. `replicas` is 1, 3 or 5, and cannot change after the group has been created.
# `settings` override `brokers.settings`.
groups:
  - name: broker-a
    replicas: 3
    settings: {}

brokers:
  # Keys of a [[group]] table in cluster.toml, such as `flush: sync`.
  settings: {}
  storage:
    size: 20Gi
    # The default is the cluster's default storage class.
    className: ""
  # Enough memory for every table at its default limit. docs/guides/sizing.md has the formula.
  resources:
    requests: {cpu: "1", memory: 6Gi}
  # A stopping broker waits for its clients and for the quorum. This must be longer than that wait.
  terminationGracePeriodSeconds: 90

nameServers:
  replicas: 3
  storage:
    size: 1Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 1600Mi}

groupAddress:
  # haproxy: each group's Service leads to HAProxy pods, which prefer the leader and fall back to any member.
  # service: each group's Service leads to any ready member.
  # none: routes name the leader's own address.
  mode: haproxy
  haproxy:
    image: docker.io/library/haproxy:2.8-alpine
    replicas: 2
    resources:
      requests: {cpu: 100m, memory: 128Mi}

access:
  mode: enforce
  # A Secret with the keys cluster.secret and admin.toml. Without it, a Job generates one, which is kept.
  existingSecret: ""

tls:
  # Clients may use plaintext, because the Go and Node remoting clients have no TLS.
  mode: permissive
  betweenNodes: enforcing
  # A Secret with the keys ca.crt, tls.crt and tls.key. Without it, a Job generates an authority, which is kept.
  existingSecret: ""
  # The validity of the generated node certificate. Every `helm upgrade` renews it.
  days: 825

objectStorage:
  # A Secret whose keys become environment variables of backups and restores: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
  # AWS_REGION and, for a store other than Amazon's, AWS_ENDPOINT_URL. With QUORATE_S3_INSTANCE_CREDENTIALS=1 instead of
  # the keys, pods use the role of `serviceAccountName`.
  existingSecret: ""

backup:
  # With s3://BUCKET/PREFIX here, a CronJob backs up all Raft groups and the users.
  to: ""
  schedule: "0 * * * *"
  # The number of backups to keep.
  keep: 24
  # A backup needs memory for two log segments, and 100Mi more.
  resources:
    requests: {cpu: 100m, memory: 384Mi}

restore:
  # With s3://BUCKET/PREFIX here, a pod whose volume is empty fills it from the backup before it starts.
  from: ""

# RollingUpdate: an upgrade restarts the pods of each StatefulSet one at a time. OnDelete: it restarts none, and a pod
# gets the change when you delete it.
updateStrategy: RollingUpdate
# required: no two members of a group share a machine. preferred: they may, as in a test cluster with one machine.
antiAffinity: required
# true: pods name no user, group or fsGroup, as OpenShift's default policy requires. Choose before you install, because
# another user cannot read a node's files.
platformAssignsIds: false
# An existing service account for brokers, name servers and backups, such as one that may use the bucket.
serviceAccountName: ""
nodeSelector: {}
tolerations: []
podAnnotations: {}
# Further annotations for the pods of the Secrets' Job and of backups. An injected sidecar that never exits keeps a Job
# from completing, and so blocks `helm upgrade`. Turn it off here, as with `linkerd.io/inject: disabled`.
jobPodAnnotations: {}
# Further environment variables of brokers, name servers and backups, in the form of a container's `env`.
env: []
# Further volumes of the same pods, and their mounts, in Kubernetes' form. Use them for the file in AWS_CA_BUNDLE.
volumes: []
volumeMounts: []
