# One name server and a Raft group of three brokers, for development. See docs/guides/containers.md.
# No port is published, because the cluster has no access control. Clients join the network, and use ns0:9876.
name: quorate

x-node: &node
  image: quorate:0.7.1
  pull_policy: never
  environment:
    QUORATE_CLUSTER_SECRET: ${QUORATE_CLUSTER_SECRET:?set it to the output of openssl rand -hex 32}
  configs:
    - {source: cluster, target: /etc/quorate/cluster.toml}
  restart: unless-stopped
  # A stopping broker waits for its clients and for the quorum, for up to 60 s.
  stop_grace_period: 90s
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD-SHELL, 'quorate health "$$(hostname)"']
    interval: 10s
    start_period: 60s

services:
  ns0:
    <<: *node
    hostname: ns0
    command: [serve, ns0, --auto]
    volumes: ["ns0:/var/lib/quorate"]
  n0:
    <<: *node
    hostname: n0
    command: [serve, n0, --auto]
    volumes: ["n0:/var/lib/quorate"]
  n1:
    <<: *node
    hostname: n1
    command: [serve, n1, --auto]
    volumes: ["n1:/var/lib/quorate"]
  n2:
    <<: *node
    hostname: n2
    command: [serve, n2, --auto]
    volumes: ["n2:/var/lib/quorate"]

configs:
  cluster:
    file: cluster.toml

volumes:
  ns0:
  n0:
  n1:
  n2:
