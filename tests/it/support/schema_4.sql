-- Takes the schema from version 5 to 4, and keeps the xmin of each row. Audit records and watermarks then name no
-- writer, like those of the first releases. Of the other tables, only what the tests need is kept.

ALTER TABLE outbox_tailer.position RENAME last_commit_at TO committed_at;
ALTER TABLE outbox_tailer.ownership DROP consumers_caught_up;
ALTER TABLE outbox_tailer.verification RENAME verified_tables TO tables;
ALTER TABLE outbox_tailer.verification DROP written_by, DROP written_to, DROP CONSTRAINT verification_slot_check;
ALTER TABLE outbox_tailer.watermark DROP written_by, DROP written_to, DROP CONSTRAINT watermark_slot_check;
ALTER TABLE outbox_tailer.set_aside DROP has_copy, DROP staged_for, DROP staged_epoch, DROP staged_recovery;
DO $$ DECLARE name text; BEGIN FOREACH name IN ARRAY '{audit, not_streamed, set_aside, unverified}'::text[] LOOP
    EXECUTE format('ALTER TABLE outbox_tailer.%I DROP dated_xid, DROP dated_exactly, DROP written_by, DROP written_to, DROP CONSTRAINT %I',
                   name, name || '_slot_check');
END LOOP; END $$;

INSERT INTO outbox_tailer.watermark
SELECT note, '0/0', '1:1:', 'epoch' FROM (
    SELECT concat_ws('/', slot, 'catalog', xid % 4294967296, xid, pg_current_xact_id()::xid) FROM outbox_tailer.catalog_writer
    UNION ALL SELECT concat_ws('/', slot, 'offset', topic, partition, end_offset) FROM outbox_tailer.topic_offset WHERE end_offset IS NOT NULL
    UNION ALL SELECT concat_ws('/', slot, 'lost', topic, '') FROM outbox_tailer.lost_topic) notes (note);

DROP TABLE outbox_tailer.backfill, outbox_tailer.blocked_event, outbox_tailer.catalog_writer, outbox_tailer.delete_count,
    outbox_tailer.destination_start, outbox_tailer.expired_events, outbox_tailer.incomparable, outbox_tailer.key_schema,
    outbox_tailer.lost_topic, outbox_tailer.mapping, outbox_tailer.pruned_rows, outbox_tailer.pruning, outbox_tailer.published_row,
    outbox_tailer.row_ages, outbox_tailer.sending_row, outbox_tailer.skip, outbox_tailer.topic_offset;

CREATE TABLE outbox_tailer.migration (version integer PRIMARY KEY);
GRANT SELECT ON outbox_tailer.verification TO PUBLIC;
GRANT SELECT (slot, table_oid, id_hash, key_hash, verdict) ON outbox_tailer.unverified TO PUBLIC;
UPDATE outbox_tailer.schema_version SET version = 4 WHERE version = 5 AND NOT EXISTS (SELECT FROM outbox_tailer.schema_version WHERE version = 4);
DELETE FROM outbox_tailer.schema_version WHERE version = 5;
