# promtool test rules alerts.test.yml. Samples are one minute apart. `tests/it/monitoring/alerts.rs` runs this file.

rule_files:
  - alerts.yml
  - alerts-slot.yml

evaluation_interval: 1m

tests:
  - name: a streaming worker and its standby worker raise no alert
    interval: 1m
    input_series:
      - { series: 'up{job="outbox-tailer", instance="a"}', values: "1+0x60" }
      - { series: 'up{job="outbox-tailer", instance="b"}', values: "1+0x60" }
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="a"}', values: "1+0x60" }
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="b"}', values: "0+0x60" }
      - { series: 'outbox_tailer_refusal{job="outbox-tailer", instance="a", refusal="gap"}', values: "0+0x60" }
      # The standby worker does not know the confirmed LSN yet.
      - { series: 'outbox_tailer_slot_lag_seconds{job="outbox-tailer", instance="a"}', values: "0+0x60" }
      - { series: 'outbox_tailer_slot_lag_seconds{job="outbox-tailer", instance="b"}', values: "0+60x60" }
      - { series: 'outbox_tailer_position_lsn{job="outbox-tailer", instance="a", position="received"}', values: "70000+0x60" }
      - { series: 'outbox_tailer_position_lsn{job="outbox-tailer", instance="a", position="confirmed"}', values: "10000+0x60" }
      - { series: 'outbox_tailer_slot_wal_status{job="outbox-tailer", instance="a", wal_status="reserved"}', values: "1+0x60" }
      - { series: 'outbox_tailer_slot_wal_status{job="outbox-tailer", instance="a", wal_status="lost"}', values: "0+0x60" }
      - { series: 'outbox_tailer_slot_seconds_until_lost{job="outbox-tailer", instance="a"}', values: "Inf+0x60" }
      - { series: 'outbox_tailer_slot_seconds_until_idle_timeout{job="outbox-tailer", instance="a"}', values: "Inf+0x60" }
      - { series: 'outbox_tailer_oldest_unacknowledged_seconds{job="outbox-tailer", instance="a"}', values: "0+0x60" }
      - { series: 'outbox_tailer_topic_partitions{job="outbox-tailer", instance="a", topic="orders"}', values: "6+0x60" }
      - { series: 'outbox_tailer_topic_placed_partitions{job="outbox-tailer", instance="a", topic="orders"}', values: "6+0x60" }
      - { series: 'outbox_tailer_slot_sampled_timestamp_seconds{job="outbox-tailer", instance="a"}', values: "0+60x60" }
      - { series: 'outbox_slot_active{slot="outbox_tailer"}', values: "1+0x60" }
      - { series: 'outbox_slot_lost{slot="outbox_tailer"}', values: "0+0x60" }
      - { series: 'outbox_slot_unreserved{slot="outbox_tailer"}', values: "0+0x60" }
      - { series: 'outbox_slot_wal_end_lsn{slot="outbox_tailer"}', values: "70000+0x60" }
      - { series: 'outbox_slot_confirmed_lsn{slot="outbox_tailer"}', values: "10000+0x60" }
      - { series: 'outbox_slot_headroom_bytes{slot="outbox_tailer"}', values: "Inf+0x60" }
      - { series: 'outbox_slot_seconds_until_idle_timeout{slot="outbox_tailer"}', values: "Inf+0x60" }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m }
      - { expr: ALERTS, eval_time: 60m }

  - name: an external label makes the runbook a link
    interval: 1m
    external_labels: { outbox_runbook_url: "https://git.example.com/operations.md" }
    alert_rule_test:
      - alertname: OutboxSlotUnseen
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The exporter reports no replication slot metrics, so the slot alerts cannot fire
              runbook: https://git.example.com/operations.md#outboxtailerslotunseen-outboxslotunseen

  - name: workers are down, and then no longer scraped
    interval: 1m
    input_series:
      - { series: 'up{job="outbox-tailer", instance="a"}', values: "1 1 0+0x20" }
      - { series: 'up{job="outbox-tailer", instance="b"}', values: "0+0x20" }
    alert_rule_test:
      - { alertname: OutboxTailerAbsent, eval_time: 3m }
      - alertname: OutboxTailerAbsent
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: No worker is reachable; events are accumulating in PostgreSQL
              runbook: docs/operations.md#outboxtailerabsent-outboxslotunread
      # The targets are gone.
      - alertname: OutboxTailerAbsent
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: No worker is reachable; events are accumulating in PostgreSQL
              runbook: docs/operations.md#outboxtailerabsent-outboxslotunread
      - alertname: OutboxSlotUnseen
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The exporter reports no replication slot metrics, so the slot alerts cannot fire
              runbook: docs/operations.md#outboxtailerslotunseen-outboxslotunseen

  - name: a refusal pages at once, with its reason, and only once
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_refusal{job="outbox-tailer", instance="a", refusal="poison"}', values: "0 0 1+0x20" }
      - { series: 'outbox_tailer_refusal{job="outbox-tailer", instance="b", refusal="poison"}', values: "0 0 1+0x20" }
      - { series: 'outbox_tailer_refusal{job="outbox-tailer", instance="b", refusal="gap"}', values: "0+0x20" }
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="a"}', values: "0+0x20" }
    alert_rule_test:
      - { alertname: OutboxTailerRefused, eval_time: 1m }
      - alertname: OutboxTailerRefused
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer, refusal: poison }
            exp_annotations:
              summary: The worker has halted (refusal poison) and needs an operator
              runbook: docs/operations.md#outboxtailerrefused
      - { alertname: OutboxTailerNotReady, eval_time: 20m }

  - name: lag above five minutes pages until it clears
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_slot_lag_seconds{job="outbox-tailer", instance="a"}', values: "0+60x10 0+0x10" }
      - { series: 'outbox_slot_wal_end_lsn{slot="outbox_tailer"}', values: "0+1000000x30" }
      - { series: 'outbox_slot_confirmed_lsn{slot="outbox_tailer"}', values: "0+0x10 11000000+1000000x20" }
      - { series: 'outbox_slot_lost{slot="outbox_tailer"}', values: "0+0x30" }
    alert_rule_test:
      - { alertname: OutboxTailerLag, eval_time: 6m }
      - alertname: OutboxTailerLag
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: Events reach Kafka 7m 0s late
              runbook: docs/operations.md#outboxtailerlag-outboxslotlag
      - { alertname: OutboxTailerLag, eval_time: 11m }
      - { alertname: OutboxSlotLag, eval_time: 6m }
      - alertname: OutboxSlotLag
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: page, slot: outbox_tailer }
            exp_annotations:
              summary: Replication slot outbox_tailer has not confirmed WAL that was written five minutes ago
              runbook: docs/operations.md#outboxtailerlag-outboxslotlag
      - { alertname: OutboxSlotLag, eval_time: 11m }

  - name: a slot over its limit, then lost, has one alert at a time
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_slot_wal_status{job="outbox-tailer", instance="a", wal_status="unreserved"}', values: "0 1+0x9 0+0x20" }
      - { series: 'outbox_tailer_slot_wal_status{job="outbox-tailer", instance="a", wal_status="lost"}', values: "0+0x10 1+0x20" }
      - { series: 'outbox_tailer_slot_seconds_until_lost{job="outbox-tailer", instance="a"}', values: "9000 0+0x30" }
      - { series: 'outbox_slot_unreserved{slot="outbox_tailer"}', values: "0 1+0x9 0+0x20" }
      - { series: 'outbox_slot_lost{slot="outbox_tailer"}', values: "0+0x10 1+0x20" }
      - { series: 'outbox_slot_active{slot="outbox_tailer"}', values: "0+0x30" }
      - { series: 'outbox_slot_headroom_bytes{slot="outbox_tailer"}', values: "10000 0+0x30" }
    alert_rule_test:
      - alertname: OutboxTailerSlotUnreserved
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: The replication slot exceeds max_slot_wal_keep_size; the next checkpoint may invalidate it
              runbook: docs/operations.md#outboxtailerslotunreserved-outboxslotunreserved
      - alertname: OutboxSlotUnreserved
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: page, slot: outbox_tailer }
            exp_annotations:
              summary: Replication slot outbox_tailer exceeds max_slot_wal_keep_size; the next checkpoint may invalidate it
              runbook: docs/operations.md#outboxtailerslotunreserved-outboxslotunreserved
      - { alertname: OutboxTailerHeadroom, eval_time: 9m }
      - { alertname: OutboxSlotHeadroom, eval_time: 9m }
      - alertname: OutboxTailerSlotLost
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer, wal_status: lost }
            exp_annotations:
              summary: "The replication slot is lost: unstreamed events will not be published without a recovery"
              runbook: docs/operations.md#outboxtailerslotlost-outboxslotlost
      - alertname: OutboxSlotLost
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: page, slot: outbox_tailer }
            exp_annotations:
              summary: "Replication slot outbox_tailer is lost or missing: unstreamed events will not be published without a recovery"
              runbook: docs/operations.md#outboxtailerslotlost-outboxslotlost
      - { alertname: OutboxTailerSlotUnreserved, eval_time: 11m }
      - { alertname: OutboxTailerHeadroom, eval_time: 30m }
      - { alertname: OutboxSlotHeadroom, eval_time: 30m }
      - { alertname: OutboxSlotUnread, eval_time: 30m }

  - name: an automatic recovery pages only if it takes long
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_automatic_recovery{job="quick", instance="x"}', values: "1+0x150" }
      - { series: 'outbox_tailer_slot_wal_status{job="quick", instance="x", wal_status="missing"}', values: "0+0x69 1 1 0+0x78" }
      - { series: 'outbox_tailer_recoveries_total{job="quick", instance="x", result="completed"}', values: "0+0x71 1+0x78" }
      - { series: 'outbox_tailer_automatic_recovery{job="slow", instance="x"}', values: "1+0x150" }
      - { series: 'outbox_tailer_slot_wal_status{job="slow", instance="x", wal_status="missing"}', values: "0+0x69 1+0x80" }
    alert_rule_test:
      - { alertname: OutboxTailerSlotLost, eval_time: 71m }
      - { alertname: OutboxTailerRecoverySlow, eval_time: 80m }
      - alertname: OutboxTailerRecoverySlow
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: page, job: slow }
            exp_annotations:
              summary: Automatic recovery has not replaced the replication slot for 15 minutes
              runbook: docs/operations.md#outboxtailerrecoveryslow
      - alertname: OutboxTailerRecovered
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: warning, job: quick }
            exp_annotations:
              summary: The replication slot was lost, and a worker has recovered automatically
              runbook: docs/operations.md#outboxtailerrecovered
      - { alertname: OutboxTailerRecovered, eval_time: 140m }

  - name: lost commits are reported for an hour, also by a worker that has just started
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_lost_commit_incidents_total{job="running", instance="x"}', values: "0+0x71 1+0x78" }
      - { series: 'outbox_tailer_lost_commit_incidents_total{job="started", instance="x"}', values: "_x72 1+0x78" }
    alert_rule_test:
      - { alertname: OutboxTailerLostCommits, eval_time: 70m }
      - alertname: OutboxTailerLostCommits
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: page, job: running }
            exp_annotations:
              summary: A failover or restore might have lost commits that are in Kafka; consumers can drop new events as duplicates
              runbook: docs/operations.md#outboxtailerlostcommits
          - exp_labels: { severity: page, job: started }
            exp_annotations:
              summary: A failover or restore might have lost commits that are in Kafka; consumers can drop new events as duplicates
              runbook: docs/operations.md#outboxtailerlostcommits
      - { alertname: OutboxTailerLostCommits, eval_time: 140m }

  - name: a table without a replica identity pages
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_tables_without_replica_identity{job="outbox-tailer", instance="active"}', values: "0+0x9 1+0x9" }
    alert_rule_test:
      - { alertname: OutboxTailerUpdatesFail, eval_time: 5m }
      - alertname: OutboxTailerUpdatesFail
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: A published table has no usable replica identity, so the application's UPDATE statements on it fail
              runbook: docs/operations.md#outboxtailerupdatesfail

  - name: less than an hour is left
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_slot_seconds_until_lost{job="outbox-tailer", instance="a"}', values: "7200-60x100" }
      - { series: 'outbox_tailer_slot_seconds_until_idle_timeout{job="outbox-tailer", instance="a"}', values: "Inf+0x100" }
      # 100 MB per minute.
      - { series: 'outbox_slot_headroom_bytes{slot="outbox_tailer"}', values: "12000000000-100000000x100" }
      - { series: 'outbox_slot_seconds_until_idle_timeout{slot="outbox_tailer"}', values: "Inf+0x100" }
      - { series: 'outbox_slot_headroom_bytes{slot="idle"}', values: "Inf+0x100" }
      - { series: 'outbox_slot_seconds_until_idle_timeout{slot="idle"}', values: "7200-60x100" }
    alert_rule_test:
      - { alertname: OutboxTailerHeadroom, eval_time: 60m }
      - { alertname: OutboxSlotHeadroom, eval_time: 60m }
      - alertname: OutboxTailerHeadroom
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: At the current rate, the replication slot will be invalidated in 50m 0s
              runbook: docs/operations.md#outboxtailerheadroom-outboxslotheadroom
      - alertname: OutboxSlotHeadroom
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: page, slot: outbox_tailer }
            exp_annotations:
              summary: At the current rate, replication slot outbox_tailer will be invalidated within an hour
              runbook: docs/operations.md#outboxtailerheadroom-outboxslotheadroom
          - exp_labels: { severity: page, slot: idle }
            exp_annotations:
              summary: At the current rate, replication slot idle will be invalidated within an hour
              runbook: docs/operations.md#outboxtailerheadroom-outboxslotheadroom

  - name: the slot is inactive
    interval: 1m
    input_series:
      - { series: 'outbox_slot_active{slot="outbox_tailer"}', values: "1 1 0+0x20" }
      - { series: 'outbox_slot_lost{slot="outbox_tailer"}', values: "0+0x20" }
    alert_rule_test:
      - { alertname: OutboxSlotUnread, eval_time: 6m }
      - alertname: OutboxSlotUnread
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: page, slot: outbox_tailer }
            exp_annotations:
              summary: No worker is reading replication slot outbox_tailer; events are accumulating in PostgreSQL
              runbook: docs/operations.md#outboxtailerabsent-outboxslotunread

  - name: a ready worker whose confirmed LSN does not advance
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="a"}', values: "1+0x60" }
      - { series: 'outbox_tailer_position_lsn{job="outbox-tailer", instance="a", position="received"}', values: "1000000+1000000x60" }
      - { series: 'outbox_tailer_position_lsn{job="outbox-tailer", instance="a", position="confirmed"}', values: "1000000+1000000x10 11000000+0x50" }
    alert_rule_test:
      - { alertname: OutboxTailerNoProgress, eval_time: 20m }
      - alertname: OutboxTailerNoProgress
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: page, job: outbox-tailer }
            exp_annotations:
              summary: The worker reports that it is streaming, but its confirmed LSN is not advancing
              runbook: docs/operations.md#outboxtailernoprogress

  - name: alerts with severity warning
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="a"}', values: "0+0x20" }
      - { series: 'outbox_tailer_ready{job="outbox-tailer", instance="b"}', values: "0+0x20" }
      - { series: 'outbox_tailer_oldest_unacknowledged_seconds{job="outbox-tailer", instance="a"}', values: "0+60x20" }
      - { series: 'outbox_tailer_topic_partitions{job="outbox-tailer", instance="a", topic="orders"}', values: "6 12+0x20" }
      - { series: 'outbox_tailer_topic_placed_partitions{job="outbox-tailer", instance="a", topic="orders"}', values: "6+0x20" }
      - { series: 'outbox_tailer_slot_sampled_timestamp_seconds{job="outbox-tailer", instance="a"}', values: "0+0x20" }
    alert_rule_test:
      - { alertname: OutboxTailerNotReady, eval_time: 4m }
      - alertname: OutboxTailerNotReady
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: outbox-tailer }
            exp_annotations:
              summary: Workers are running, but none of them is publishing
              runbook: docs/operations.md#outboxtailernotready
      - { alertname: OutboxTailerOldEvent, eval_time: 3m }
      - alertname: OutboxTailerOldEvent
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, job: outbox-tailer }
            exp_annotations:
              summary: Kafka has not acknowledged an event that was committed 4m 0s ago
              runbook: docs/operations.md#outboxtaileroldevent
      - alertname: OutboxTailerPartitionsGrown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: outbox-tailer, topic: orders }
            exp_annotations:
              summary: Topic orders has 12 partitions, but the worker still uses the earlier partition count
              runbook: docs/operations.md#outboxtailerpartitionsgrown
      - { alertname: OutboxTailerSlotUnseen, eval_time: 7m }
      - alertname: OutboxTailerSlotUnseen
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: outbox-tailer }
            exp_annotations:
              summary: No worker can query the replication slot, so the slot alerts cannot fire
              runbook: docs/operations.md#outboxtailerslotunseen-outboxslotunseen

  - name: a dead letter alerts for an hour, and a parked event for as long as it is parked
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_parked_events{job="a", instance="x"}', values: "0 1+0x20 0+0x100" }
      - { series: 'outbox_tailer_set_aside_total{job="b", instance="x", way="dead_letter"}', values: "0+0x5 1+0x100" }
    alert_rule_test:
      - alertname: OutboxTailerSetAside
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations: &set_aside
              summary: "Unpublishable events were parked or dead-lettered; other events are still being published"
              runbook: docs/operations.md#outboxtailersetaside
          - exp_labels: { severity: warning, job: b }
            exp_annotations: *set_aside
      - { alertname: OutboxTailerSetAside, eval_time: 80m }

  - name: a lost topic is reported until the loss is accepted
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_lost_topics{job="a", instance="x"}', values: "0 1+0x10 0+0x10" }
    alert_rule_test:
      - alertname: OutboxTailerTopicLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: page, job: a }
            exp_annotations:
              summary: A topic has lost events that Kafka had acknowledged
              runbook: docs/operations.md#outboxtailertopiclost
      - { alertname: OutboxTailerTopicLost, eval_time: 15m }

  - name: a matching table is reported only if init does not add it soon
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_unstreamed_tables{job="a", instance="x"}', values: "0 1+0x20 0+0x10" }
      - { series: 'outbox_tailer_unstreamed_tables{job="b", instance="y"}', values: "0 2+0x5 0+0x25" }
    alert_rule_test:
      - { alertname: OutboxTailerUnstreamedTables, eval_time: 5m }
      - alertname: OutboxTailerUnstreamedTables
        eval_time: 18m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: A table matches a pattern, but its events wait for init
              runbook: docs/operations.md#outboxtailerunstreamedtables
      - { alertname: OutboxTailerUnstreamedTables, eval_time: 25m }

  - name: unverified events are reported until they are repaired or released, and only missing ones page
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_unverified_events{job="a", instance="x", verdict="missing"}', values: "0 2+0x10 0+0x10" }
      - { series: 'outbox_tailer_unverified_events{job="a", instance="x", verdict="different"}', values: "0+0x20" }
      - { series: 'outbox_tailer_unverified_events{job="b", instance="x", verdict="missing"}', values: "0+0x20" }
      - { series: 'outbox_tailer_unverified_events{job="b", instance="x", verdict="different"}', values: "0 2+0x10 0+0x10" }
    alert_rule_test:
      - alertname: OutboxTailerUnverified
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: page, job: a, verdict: missing }
            exp_annotations:
              summary: Some events are missing from Kafka, and their rows are not pruned
              runbook: docs/operations.md#outboxtailerunverified
          - exp_labels: { severity: warning, job: b, verdict: different }
            exp_annotations:
              summary: Some events could not be verified in Kafka, and their rows are not pruned
              runbook: docs/operations.md#outboxtailerunverified
      - { alertname: OutboxTailerUnverified, eval_time: 15m }

  - name: verification that stands still is reported after an hour, and one that advances is not
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_verified_timestamp_seconds{job="a", instance="x"}', values: "60+0x120" }
      - { series: 'outbox_tailer_verification_interval_seconds{job="a", instance="x"}', values: "600+0x120" }
      - { series: 'outbox_tailer_verified_timestamp_seconds{job="b", instance="x"}', values: "0+60x120" }
      - { series: 'outbox_tailer_verification_interval_seconds{job="b", instance="x"}', values: "600+0x120" }
      - { series: 'outbox_tailer_verified_timestamp_seconds{job="short", instance="x"}', values: "0 40+60x119" }
      - { series: 'outbox_tailer_verification_interval_seconds{job="short", instance="x"}', values: "1+0x120" }
    alert_rule_test:
      - { alertname: OutboxTailerVerificationLate, eval_time: 70m }
      - alertname: OutboxTailerVerificationLate
        eval_time: 100m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Continuous verification has fallen behind, so newer rows are not pruned
              runbook: docs/operations.md#outboxtailerverificationlate

  - name: pruning that fails is reported after an hour, and rows that it keeps are not
    interval: 1m
    input_series:
      - { series: 'outbox_tailer_prune_failing{job="a", instance="x"}', values: "1+0x120" }
      - { series: 'outbox_tailer_prune_failing{job="b", instance="x"}', values: "0+0x120" }
      - { series: 'outbox_tailer_prune_kept_rows{job="b", instance="x", reason="referenced"}', values: "9+9x120" }
    alert_rule_test:
      - { alertname: OutboxTailerPruneFailing, eval_time: 50m }
      - alertname: OutboxTailerPruneFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Pruning fails, so an outbox table grows
              runbook: docs/operations.md#outboxtailerprunefailing
