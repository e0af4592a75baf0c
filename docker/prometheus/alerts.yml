# Alerts on what the workers say of themselves. Those on the slot while no worker runs: alerts-slot.yml.
#
# page: events are late or about to be lost. warning: can wait for the morning.
# All workers of one slot are one job; one of them streams, the others stand by.
# `runbook` is a path in the repository.

groups:
  - name: outbox-tailer
    rules:
      - alert: OutboxTailerAbsent
        expr: max by (job) (up{job=~".*outbox-tailer.*"}) == 0 or absent(up{job=~".*outbox-tailer.*"})
        for: 2m
        labels: { severity: page }
        annotations:
          summary: No worker answers; events wait in the database
          runbook: docs/operations.md#outboxtailerabsent-outboxslotunread

      - alert: OutboxTailerRefused
        expr: max by (job, refusal) (outbox_tailer_refusal) == 1
        labels: { severity: page }
        annotations:
          summary: "The worker refuses to publish ({{ $labels.refusal }}) until somebody decides"
          runbook: docs/operations.md#outboxtailerrefused

      # The worker that streams knows best how far Kafka is.
      - alert: OutboxTailerLag
        expr: min by (job) (outbox_tailer_slot_lag_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Events reach Kafka {{ $value | humanizeDuration }} late"
          runbook: docs/operations.md#outboxtailerlag-outboxslotlag

      - alert: OutboxTailerSlotLost
        expr: max by (job, wal_status) (outbox_tailer_slot_wal_status{wal_status=~"lost|missing"}) == 1
        labels: { severity: page }
        annotations:
          summary: "The slot is {{ $labels.wal_status }}: events that it had not streamed will not come by themselves"
          runbook: docs/operations.md#outboxtailerslotlost-outboxslotlost

      - alert: OutboxTailerSlotUnreserved
        expr: max by (job) (outbox_tailer_slot_wal_status{wal_status="unreserved"}) == 1
        labels: { severity: page }
        annotations:
          summary: The slot is over its limit; the next checkpoint may end it
          runbook: docs/operations.md#outboxtailerslotunreserved-outboxslotunreserved

      # What is over its limit already has an alert of its own.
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
          summary: "At this rate the slot is lost in {{ $value | humanizeDuration }}"
          runbook: docs/operations.md#outboxtailerheadroom-outboxslotheadroom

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
          summary: The worker says that it streams, and the slot does not move
          runbook: docs/operations.md#outboxtailernoprogress

      - alert: OutboxTailerNotReady
        expr: |
          max by (job) (outbox_tailer_ready) == 0
          unless on (job)
            max by (job) (outbox_tailer_refusal) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Workers are there, and none of them streams
          runbook: docs/operations.md#outboxtailernotready

      - alert: OutboxTailerOldEvent
        expr: max by (job) (outbox_tailer_oldest_unacknowledged_seconds) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Kafka has not acknowledged an event that was committed {{ $value | humanizeDuration }} ago"
          runbook: docs/operations.md#outboxtaileroldevent

      - alert: OutboxTailerSetAside
        expr: |
          max by (job) (outbox_tailer_parked_events) > 0
          or sum by (job) (increase(outbox_tailer_set_aside_total{way="dead_letter"}[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Events cannot be published and were set aside; the others go on"
          runbook: docs/operations.md#outboxtailersetaside

      - alert: OutboxTailerPartitionsGrown
        expr: |
          max by (job, topic) (outbox_tailer_topic_partitions)
          > max by (job, topic) (outbox_tailer_topic_placed_partitions)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Topic {{ $labels.topic }} has {{ $value }} partitions; keys stay on those that it had before"
          runbook: docs/operations.md#outboxtailerpartitionsgrown

      - alert: OutboxTailerTopicLost
        expr: max by (job) (outbox_tailer_lost_topics) > 0
        labels: { severity: warning }
        annotations:
          summary: A topic has lost events that Kafka had acknowledged
          runbook: docs/operations.md#outboxtailertopiclost

      - alert: OutboxTailerSlotUnseen
        expr: time() - max by (job) (outbox_tailer_slot_sampled_timestamp_seconds) > 300
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: No worker can look at the slot; the alerts on it are blind
          runbook: docs/operations.md#outboxtailerslotunseen-outboxslotunseen
