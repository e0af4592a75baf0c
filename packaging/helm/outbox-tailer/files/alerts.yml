# Alerts on the workers' own metrics. alerts-slot.yml has the slot alerts that also work while no worker is running.
#
# page: events are late, lost or about to be lost. warning: can wait for working hours.
# All workers of one slot share a job; one of them streams, and the others are standby workers.
# `runbook` is a path in the repository, or a link if Prometheus has the external label outbox_runbook_url (see prometheus.yml).

groups:
  - name: outbox-tailer
    rules:
      - alert: OutboxTailerAbsent
        expr: max by (job) (up{job=~".*outbox-tailer.*"}) == 0 or absent(up{job=~".*outbox-tailer.*"})
        for: 2m
        labels: { severity: page }
        annotations:
          summary: No worker is reachable; events are accumulating in PostgreSQL
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerabsent-outboxslotunread'

      - alert: OutboxTailerRefused
        expr: max by (job, refusal) (outbox_tailer_refusal) == 1
        labels: { severity: page }
        annotations:
          summary: "The worker has halted (refusal {{ $labels.refusal }}) and needs an operator"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerrefused'

      # The minimum selects the streaming worker, the only one that knows what Kafka has acknowledged.
      - alert: OutboxTailerLag
        expr: min by (job) (outbox_tailer_slot_lag_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Events reach Kafka {{ $value | humanizeDuration }} late"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerlag-outboxslotlag'

      # A worker that declines to recover automatically raises OutboxTailerRefused.
      - alert: OutboxTailerSlotLost
        expr: |
          max by (job, wal_status) (outbox_tailer_slot_wal_status{wal_status=~"lost|missing"}) == 1
          unless on (job)
            max by (job) (outbox_tailer_automatic_recovery) == 1
        labels: { severity: page }
        annotations:
          summary: "The replication slot is {{ $labels.wal_status }}: unstreamed events will not be published without a recovery"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotlost-outboxslotlost'

      - alert: OutboxTailerRecoverySlow
        expr: |
          (
              max by (job) (outbox_tailer_slot_wal_status{wal_status=~"lost|missing"}) == 1
            or
              max by (job) (outbox_tailer_state{state="recovering"}) == 1
            or
              sum by (job) (increase(outbox_tailer_recoveries_total{result="failed"}[5m])) > 0
          )
          and on (job)
            max by (job) (outbox_tailer_automatic_recovery) == 1
          unless on (job)
            max by (job) (outbox_tailer_refusal) == 1
          unless on (job)
            max by (job) (outbox_tailer_ready) == 1
        for: 15m
        labels: { severity: page }
        annotations:
          summary: Automatic recovery has not replaced the replication slot for 15 minutes
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerrecoveryslow'

      # A worker can recover before its first scrape, so a counter that appears above 0 counts too.
      - alert: OutboxTailerRecovered
        expr: |
          sum by (job) (
              increase(outbox_tailer_recoveries_total{result="completed"}[1h]) > 0
            or
              outbox_tailer_recoveries_total{result="completed"} > 0
              unless outbox_tailer_recoveries_total{result="completed"} offset 1h
          )
        labels: { severity: warning }
        annotations:
          summary: The replication slot was lost, and a worker has recovered automatically
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerrecovered'

      # A worker often finds the loss as it starts, before its first scrape.
      - alert: OutboxTailerLostCommits
        expr: |
          sum by (job) (
              increase(outbox_tailer_lost_commit_incidents_total[1h]) > 0
            or
              outbox_tailer_lost_commit_incidents_total > 0
              unless outbox_tailer_lost_commit_incidents_total offset 1h
          )
        labels: { severity: page }
        annotations:
          summary: A failover or restore might have lost commits that are in Kafka; consumers can drop new events as duplicates
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerlostcommits'

      - alert: OutboxTailerSlotUnreserved
        expr: max by (job) (outbox_tailer_slot_wal_status{wal_status="unreserved"}) == 1
        labels: { severity: page }
        annotations:
          summary: The replication slot exceeds max_slot_wal_keep_size; the next checkpoint may invalidate it
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotunreserved-outboxslotunreserved'

      # A slot that already exceeds its limit has its own alert.
      - alert: OutboxTailerHeadroom
        expr: |
          (
              min by (job) (outbox_tailer_slot_seconds_until_lost) < 3600
            or
              min by (job) (outbox_tailer_slot_seconds_until_idle_timeout) < 3600
          )
          unless on (job)
            max by (job) (outbox_tailer_slot_wal_status{wal_status=~"unreserved|lost|missing"}) == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "At the current rate, the replication slot will be invalidated in {{ $value | humanizeDuration }}"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerheadroom-outboxslotheadroom'

      # While the database is idle, up to 64 KiB of WAL stay unconfirmed.
      - alert: OutboxTailerNoProgress
        expr: |
          max by (job) (changes(outbox_tailer_position_lsn{position="confirmed"}[5m])) == 0
          and on (job)
            max by (job) (outbox_tailer_position_lsn{position="received"})
            - max by (job) (outbox_tailer_position_lsn{position="confirmed"}) > 131072
          and on (job)
            max by (job) (outbox_tailer_ready) == 1
        for: 10m
        labels: { severity: page }
        annotations:
          summary: The worker reports that it is streaming, but its confirmed LSN is not advancing
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailernoprogress'

      - alert: OutboxTailerNotReady
        expr: |
          max by (job) (outbox_tailer_ready) == 0
          unless on (job)
            max by (job) (outbox_tailer_refusal) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Workers are running, but none of them is publishing
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailernotready'

      - alert: OutboxTailerOldEvent
        expr: max by (job) (outbox_tailer_oldest_unacknowledged_seconds) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Kafka has not acknowledged an event that was committed {{ $value | humanizeDuration }} ago"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtaileroldevent'

      - alert: OutboxTailerSetAside
        expr: |
          max by (job) (outbox_tailer_parked_events) > 0
          or sum by (job) (increase(outbox_tailer_set_aside_total{way="dead_letter"}[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Unpublishable events were parked or dead-lettered; other events are still being published"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailersetaside'

      - alert: OutboxTailerUpdatesFail
        expr: max by (job) (outbox_tailer_tables_without_replica_identity) > 0
        labels: { severity: page }
        annotations:
          summary: A published table has no usable replica identity, so the application's UPDATE statements on it fail
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerupdatesfail'

      - alert: OutboxTailerPartitionsGrown
        expr: |
          max by (job, topic) (outbox_tailer_topic_partitions)
          > max by (job, topic) (outbox_tailer_topic_placed_partitions)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Topic {{ $labels.topic }} has {{ $value }} partitions, but the worker still uses the earlier partition count"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerpartitionsgrown'

      - alert: OutboxTailerTopicLost
        expr: max by (job) (outbox_tailer_lost_topics) > 0
        labels: { severity: page }
        annotations:
          summary: A topic has lost events that Kafka had acknowledged
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailertopiclost'

      - alert: OutboxTailerUnstreamedTables
        expr: max by (job) (outbox_tailer_unstreamed_tables) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A table matches a pattern, but its events wait for init
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerunstreamedtables'

      - alert: OutboxTailerUnverified
        expr: max by (job, verdict) (outbox_tailer_unverified_events{verdict="missing"} > 0)
        labels: { severity: page }
        annotations:
          summary: Some events are missing from Kafka, and their rows are not pruned
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerunverified'

      - alert: OutboxTailerUnverified
        expr: max by (job, verdict) (outbox_tailer_unverified_events{verdict!="missing"} > 0)
        labels: { severity: warning }
        annotations:
          summary: Some events could not be verified in Kafka, and their rows are not pruned
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerunverified'

      # A short retention gives an interval of seconds, which a pass and a scrape can outlast.
      - alert: OutboxTailerVerificationLate
        expr: >-
          time() - max by (job) (outbox_tailer_verified_timestamp_seconds >= 0)
          > 2 * clamp_min(max by (job) (outbox_tailer_verification_interval_seconds >= 0), 300)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Continuous verification has fallen behind, so newer rows are not pruned
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerverificationlate'

      - alert: OutboxTailerPruneFailing
        expr: max by (job) (outbox_tailer_prune_failing > 0)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Pruning fails, so an outbox table grows
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerprunefailing'

      - alert: OutboxTailerSlotUnseen
        expr: time() - max by (job) (outbox_tailer_slot_sampled_timestamp_seconds) > 300
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: No worker can query the replication slot, so the slot alerts cannot fire
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotunseen-outboxslotunseen'
