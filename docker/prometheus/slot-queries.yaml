# Replication slot metrics that are available while no worker is running, as a custom query for postgres_exporter
# (--extend.query-path). Any other SQL exporter can run it too. It works on PostgreSQL 14 to 19 and needs no privileges.

outbox_slot:
  # Run once per server, not once per database.
  master: true
  query: |
    SELECT ours.slot,
           coalesce(s.active AND (SELECT a.application_name = 'outbox-tailer' FROM pg_stat_activity a WHERE a.pid = s.active_pid),
                    false)::int AS active, -- any other client would consume the events
           state.lost::int AS lost,
           coalesce(s.wal_status = 'unreserved', false)::int AS unreserved,
           pg_wal_lsn_diff(pg_current_wal_lsn(), '0/0')::float8 AS wal_end_lsn,
           pg_wal_lsn_diff(s.confirmed_flush_lsn, '0/0')::float8 AS confirmed_lsn,
           pg_wal_lsn_diff(pg_current_wal_lsn(), s.confirmed_flush_lsn)::float8 AS unconfirmed_bytes,
           pg_wal_lsn_diff(pg_current_wal_lsn(), s.restart_lsn)::float8 AS retained_bytes,
           CASE WHEN state.lost THEN 0
                WHEN s.safe_wal_size IS NULL THEN 'Infinity'::float8
                ELSE greatest(s.safe_wal_size, 0) END AS headroom_bytes,
           coalesce(extract(epoch FROM (to_jsonb(s)->>'inactive_since')::timestamptz - now()
             + nullif(current_setting('idle_replication_slot_timeout', true)::interval, '0')), 'Infinity')::float8
             AS seconds_until_idle_timeout
    FROM (VALUES ('outbox_tailer')) AS ours (slot) -- the names of your slots: ('one'), ('two')
    LEFT JOIN pg_replication_slots s ON s.slot_name = ours.slot
    CROSS JOIN LATERAL (SELECT s.slot_name IS NULL OR s.wal_status = 'lost'
                               OR to_jsonb(s)->>'invalidation_reason' IS NOT NULL AS lost) AS state
    WHERE NOT pg_is_in_recovery()
  metrics:
    - slot: { usage: LABEL, description: "Name of the slot" }
    - active: { usage: GAUGE, description: "1 while a worker reads the slot" }
    - lost: { usage: GAUGE, description: "1 when the slot is invalidated or does not exist" }
    - unreserved: { usage: GAUGE, description: "1 when the next checkpoint may invalidate the slot" }
    - wal_end_lsn: { usage: GAUGE, description: "End of the WAL, in bytes" }
    - confirmed_lsn: { usage: GAUGE, description: "The slot's confirmed_flush_lsn, in bytes" }
    - unconfirmed_bytes: { usage: GAUGE, description: "WAL after confirmed_flush_lsn" }
    - retained_bytes: { usage: GAUGE, description: "WAL retained for the slot" }
    - headroom_bytes: { usage: GAUGE, description: "WAL that can be written before the slot exceeds max_slot_wal_keep_size" }
    - seconds_until_idle_timeout: { usage: GAUGE, description: "Time until idle_replication_slot_timeout invalidates the slot" }
