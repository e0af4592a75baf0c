# Alerts on slot metrics queried from PostgreSQL (slot-queries.yaml). They also work while no worker is running.

groups:
  - name: outbox-slot
    rules:
      - alert: OutboxSlotUnread
        expr: outbox_slot_active == 0 unless outbox_slot_lost == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "No worker is reading replication slot {{ $labels.slot }}; events are accumulating in PostgreSQL"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerabsent-outboxslotunread'

      # Measures lag in time by comparing the confirmed LSN with the end of WAL five minutes ago. While the
      # database is idle, up to 64 KiB stay unconfirmed.
      - alert: OutboxSlotLag
        expr: |
          outbox_slot_wal_end_lsn offset 5m - outbox_slot_confirmed_lsn > 131072
          unless outbox_slot_lost == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Replication slot {{ $labels.slot }} has not confirmed WAL that was written five minutes ago"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerlag-outboxslotlag'

      - alert: OutboxSlotLost
        expr: outbox_slot_lost == 1
        labels: { severity: page }
        annotations:
          summary: "Replication slot {{ $labels.slot }} is lost or missing: unstreamed events will not be published without a recovery"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotlost-outboxslotlost'

      - alert: OutboxSlotUnreserved
        expr: outbox_slot_unreserved == 1
        labels: { severity: page }
        annotations:
          summary: "Replication slot {{ $labels.slot }} exceeds max_slot_wal_keep_size; the next checkpoint may invalidate it"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotunreserved-outboxslotunreserved'

      - alert: OutboxSlotHeadroom
        expr: |
          (
              predict_linear(outbox_slot_headroom_bytes[15m], 3600) < 0
            or
              outbox_slot_seconds_until_idle_timeout < 3600
          )
          unless outbox_slot_unreserved == 1
          unless outbox_slot_lost == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "At the current rate, replication slot {{ $labels.slot }} will be invalidated within an hour"
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerheadroom-outboxslotheadroom'

      - alert: OutboxSlotUnseen
        expr: absent(outbox_slot_lost)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The exporter reports no replication slot metrics, so the slot alerts cannot fire
          runbook: '{{ or $externalLabels.outbox_runbook_url "docs/operations.md" }}#outboxtailerslotunseen-outboxslotunseen'
