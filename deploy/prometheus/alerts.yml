# Alert rules for Quorate. Add this file to `rule_files` in prometheus.yml, and adapt the thresholds to your needs.
# QuorateNodeDown expects the name of the scrape job to contain "quorate".
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: max by (cluster, group) (dledger_ready) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Raft group {{ $labels.group }} has no leader, and accepts no messages."
          description: Run `quorate doctor`. Start or reconnect nodes until a majority of the Raft group runs.

      - alert: QuorateNodeDown
        expr: up{job=~".*quorate.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: Run `quorate status`. If the node is down, read the end of its log, and start it again.

      - alert: QuorateFollowerBehind
        expr: >-
          (dledger_match_lag_seconds > 30 or dledger_peer_connected == 0)
          and on (cluster, group, node_id) dledger_ready == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.remote_id }} of Raft group {{ $labels.group }} is disconnected or falls behind."
          description: >-
            Stop no other member of this Raft group. Run `quorate raft list`, and check the follower's process, disk
            and network.

      - alert: QuorateNodeRecovering
        expr: dledger_recovering == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} of Raft group {{ $labels.group }} may have lost entries, and awaits a leader."
          description: Start all members of the Raft group. If one is lost for good, follow docs/guides/recovery.md.

      - alert: QuorateDiskFailing
        expr: dledger_disk_ok == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.node_id }} in Raft group {{ $labels.group }} is failing, full or stalled."
          description: Read the node's log for the cause. Free some space, or replace the disk.

      - alert: QuorateDiskFilling
        expr: dledger_disk_usage_ratio > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node_id }} in Raft group {{ $labels.group }} is more than 80 % full."
          description: >-
            `quorate doctor` names the largest topics, and the consumer group with the oldest held message. Let that
            group catch up, lower the retention, or enlarge the disk. By default, ordinary messages are deleted above
            85 % even if nobody has consumed them, and sends are rejected above 90 %.

      - alert: QuorateRetainedFileDamaged
        expr: dledger_retained_damaged > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} of Raft group {{ $labels.group }} cannot read some old messages, or repair them."
          description: >-
            Keep its files, and start all members of the Raft group. If none has an intact copy, follow
            docs/guides/recovery.md.

      - alert: QuorateSendsRejected
        expr: >-
          sum by (cluster, group, reason) (rate(rocketmq_refused_sends_total[2m])) > 0
          or sum by (cluster, group, reason) (rate(rocketmq_dropped_oneway_sends_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Raft group {{ $labels.group }} rejects or drops sends ({{ $labels.reason }})."
          description: >-
            For a quota, slow the producer down or raise the quota. For overload, check the disks and followers, or add
            a Raft group. For a full disk, `quorate doctor` says what fills it. For other reasons, send without one-way
            mode to see the error.

      - alert: QuorateConsumerLagging
        expr: >-
          max by (cluster, consumer_group, topic) (rocketmq_consumer_lag_latency_milliseconds{is_system="false"}) / 1000
          > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} is {{ $value | humanizeDuration }} behind on {{ $labels.topic }}."
          description: >-
            Run `quorate group list`. Start or add consumers, or find the message that blocks them. If the consumer
            group is no longer used, remove it with `quorate group delete`.

      # A series appears with its first dead letter, which `increase` alone would miss.
      - alert: QuorateDeadLetters
        expr: >-
          sum by (cluster, consumer_group, topic) (
            increase(rocketmq_send_to_dlq_messages_total[15m]) > 0
            or (rocketmq_send_to_dlq_messages_total > 0
              unless last_over_time(rocketmq_send_to_dlq_messages_total[1h] offset 15m))
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} has given up on messages of {{ $labels.topic }}."
          description: >-
            Inspect them with `quorate dlq list {{ $labels.consumer_group }}`. Fix the consumer, and run
            `quorate dlq resend` before retention deletes them.

      # Every member reports the count, so neither an election nor a restart raises its maximum.
      - alert: QuorateMessagesExpired
        expr: >-
          max by (cluster, group, consumer_group, topic) (quorate_consumer_expired_messages) > 0
          unless max by (cluster, group, consumer_group, topic) (quorate_consumer_expired_messages)
            <= max by (cluster, group, consumer_group, topic) (
              last_over_time(quorate_consumer_expired_messages[1h] offset 15m)
            )
        labels: {severity: critical}
        annotations:
          summary: "Retention has deleted messages of {{ $labels.topic }} that {{ $labels.consumer_group }} had not read."
          description: >-
            Run `quorate group describe {{ $labels.consumer_group }}` and `quorate doctor`. Start or add consumers, free
            disk space, or raise the retention of the topic or its Raft group. If the consumer group is unused, delete it.

      - alert: QuorateDelayedMessagesLate
        expr: rocketmq_timer_dequeue_latency_milliseconds / 1000 > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Raft group {{ $labels.group }} delivers delayed messages {{ $value | humanizeDuration }} late."
          description: Check the leader's disk and log. If many messages are due at once, spread their due times.

      - alert: QuorateTransactionsAbandoned
        expr: sum by (cluster, group) (increase(quorate_abandoned_transactions_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Raft group {{ $labels.group }} has given up on transactions that no producer resolved."
          description: >-
            Fix the producer's check-back handler. The undelivered messages are in the topic TRANS_CHECK_MAX_TIME_TOPIC.

      - alert: QuorateExceptionContained
        expr: increase(quorate_contained_exceptions_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "An unexpected exception ended a {{ $labels.scope }} on {{ $labels.instance }}. The process keeps running."
          description: Search its log for "failed unexpectedly". Unless the traceback shows a disk error, report it as a bug.

      - alert: QuorateNameServerWithoutQuorum
        expr: quorate_namesrv_quorum == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Name server {{ $labels.node_id }} reaches no quorum. It serves routes, but no changes of users."
          description: Start the other name servers, and check the network between their `peer` ports.

      - alert: QuorateCertificateUnusableSoon
        expr: >-
          rocketmq_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or rocketmq_tls_reload_failed == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate or a CA of {{ $labels.node_id }} expires within two weeks, or its files are unusable."
          description: Run `quorate doctor`, and replace the files that it names before you restart the node.
