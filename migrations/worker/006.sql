-- Takes schema outbox_tailer from version 5 to version 6. It is one statement, and can be repeated.
--
-- A row counts as a copy once its xmin or its table's OID changes, which voids its date. So never update or rewrite a
-- table that has the column written_by, nor table position or its primary key. Use no savepoint or EXCEPTION block.
-- "Adding a version" in docs/stored-state.md has all the rules.

DO $version_6$
DECLARE
    item record;
BEGIN

-- Setup commands, recoveries, pruning and backfills act on what they have read earlier.
PERFORM pg_advisory_xact_lock(hashtextextended('outbox-tailer init', 0));
PERFORM pg_advisory_xact_lock(hashtextextended('outbox-tailer prune', 0));
LOCK TABLE outbox_tailer.position, outbox_tailer.schema_version;
IF (SELECT max(version) FROM outbox_tailer.schema_version) >= 6 THEN
    RETURN;
ELSIF NOT EXISTS (SELECT FROM outbox_tailer.schema_version WHERE version = 5) THEN
    RAISE 'schema outbox_tailer does not have version 5' USING HINT = 'To upgrade it, run outbox-tailer init.';
END IF;

------------------------------------------------------------------------------------------------------------------------
-- The settings of records

ALTER TABLE outbox_tailer.mapping ADD id_hash text, ALTER value_hash DROP NOT NULL, ALTER headers_hash DROP NOT NULL;
-- Version 5 hashed another text. This table has no column written_by, so an UPDATE keeps its dates.
UPDATE outbox_tailer.mapping SET value_hash = NULL, headers_hash = NULL;

------------------------------------------------------------------------------------------------------------------------
-- Released rows

CREATE TABLE outbox_tailer.released_row (
    slot          text NOT NULL,
    table_oid     regclass NOT NULL,
    event_id      text NOT NULL,
    event_key     text NOT NULL,
    content       bigint NOT NULL,
    dated_xid     bigint NOT NULL,
    dated_exactly boolean NOT NULL,
    written_by    xid8 DEFAULT pg_current_xact_id(),
    written_to    oid NOT NULL DEFAULT 'outbox_tailer.released_row'::regclass,
    PRIMARY KEY (slot, table_oid, event_id, event_key, content)
);
COMMENT ON TABLE outbox_tailer.released_row IS 'The entries of `not_streamed` that an operator has released. Their rows need no record, and `prune` deletes each with its row.';
COMMENT ON COLUMN outbox_tailer.released_row.event_key IS 'The key''s column, ''='' and the start of the key. Empty if any key matches.';
COMMENT ON COLUMN outbox_tailer.released_row.content IS 'A hash of the key, the topic''s columns and the payload, which recognizes the row after an update. 0 if unknown.';
COMMENT ON COLUMN outbox_tailer.released_row.dated_xid IS 'The transaction that recorded the row as not streamed. A newer row is released only if it has the same content.';
COMMENT ON COLUMN outbox_tailer.released_row.dated_exactly IS 'False if dated_xid says nothing about the rows of this table, so that only the content counts.';
COMMENT ON COLUMN outbox_tailer.released_row.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.released_row.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';

EXECUTE (SELECT format('ALTER TABLE outbox_tailer.released_row OWNER TO %s', relowner::regrole)
         FROM pg_class WHERE oid = 'outbox_tailer.position'::regclass);

-- Default privileges must not show its keys to a role that may not see those of not_streamed.
FOR item IN
    SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
    FROM pg_class, aclexplode(relacl) WHERE oid = 'outbox_tailer.released_row'::regclass AND grantee <> relowner
LOOP
    EXECUTE format('REVOKE ALL ON outbox_tailer.released_row FROM %s', item.role);
END LOOP;

-- A role reads the same columns as in not_streamed. A release inserts the entries that it deletes there, and pruning
-- deletes them here. src/state/privileges.rs has the sets.
FOR item IN
    SELECT privileges, may_grant, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
    FROM pg_class c, LATERAL (
        SELECT '', coalesce(relacl, acldefault('r', relowner))
        UNION ALL SELECT format(' (%I)', attname), attacl FROM pg_attribute WHERE attrelid = c.oid AND NOT attisdropped
    ) acls (columns, acl), aclexplode(acl), LATERAL (
        SELECT 'SELECT' || columns, is_grantable WHERE privilege_type = 'SELECT'
        UNION ALL SELECT 'INSERT, DELETE', is_grantable WHERE privilege_type = 'DELETE'
        UNION ALL SELECT 'DELETE', false
        WHERE privilege_type = 'SELECT' AND columns = '' AND has_table_privilege(grantee, 'outbox_tailer.pruned_rows', 'INSERT')
    ) needed (privileges, may_grant)
    WHERE c.oid = 'outbox_tailer.not_streamed'::regclass
      AND grantee <> (SELECT relowner FROM pg_class WHERE oid = 'outbox_tailer.released_row'::regclass)
LOOP
    EXECUTE format('GRANT %s ON outbox_tailer.released_row TO %s %s', item.privileges, item.role,
        CASE WHEN item.may_grant THEN 'WITH GRANT OPTION' END);
END LOOP;

------------------------------------------------------------------------------------------------------------------------
-- The comments of columns

COMMENT ON COLUMN outbox_tailer.position.descriptor IS 'The publication and its tables as they were accepted, with OIDs and xmins.';
COMMENT ON COLUMN outbox_tailer.position.confirmed_lsn IS 'Kafka has acknowledged every event up to this LSN.';
COMMENT ON COLUMN outbox_tailer.position.last_commit_at IS 'The time of the last commit up to confirmed_lsn.';
COMMENT ON COLUMN outbox_tailer.position.epoch IS 'Grows whenever a worker takes the slot, or a command changes the row.';
COMMENT ON COLUMN outbox_tailer.position.partitions IS 'For each topic, the partition count that the partitioner uses.';
COMMENT ON COLUMN outbox_tailer.position.refusal IS 'Why the worker has halted, or NULL.';

COMMENT ON COLUMN outbox_tailer.ownership.column_name IS 'The column that marks each row''s publisher.';
COMMENT ON COLUMN outbox_tailer.ownership.fence_lsn IS 'The cutover LSN, after which no row of the pollers was committed. NULL until the cutover trigger exists.';
COMMENT ON COLUMN outbox_tailer.ownership.phase IS 'draining: the pollers finish; ours: the worker delivers; returning: the worker finishes; returned: the pollers deliver again.';
COMMENT ON COLUMN outbox_tailer.ownership.consumers_caught_up IS 'Whether an operator has run `cutover --consumers-caught-up` since the last cutover.';

COMMENT ON COLUMN outbox_tailer.key_schema.omits_length IS 'Whether the schema is `bytes`, and the keys have no length prefix.';

COMMENT ON COLUMN outbox_tailer.topic_offset.end_offset IS 'The highest end offset that Kafka has acknowledged to a publisher.';
COMMENT ON COLUMN outbox_tailer.topic_offset.last_record_offset IS 'The offset of the last record that a verification pass has read.';
COMMENT ON COLUMN outbox_tailer.topic_offset.last_record_hash IS 'A hash of the record at last_record_offset.';

COMMENT ON COLUMN outbox_tailer.backfill.id IS 'The audit record, which has the selection.';
COMMENT ON COLUMN outbox_tailer.backfill.table_name IS 'The table in which an interrupted run resumes.';
COMMENT ON COLUMN outbox_tailer.backfill.resumes_at IS 'The key at which an interrupted run resumes or, if is_keyless is set, the id.';
COMMENT ON COLUMN outbox_tailer.backfill.is_keyless IS 'Whether the run has reached the events without a key.';
COMMENT ON COLUMN outbox_tailer.backfill.boundary IS 'The end of the WAL when the first snapshot was taken.';
COMMENT ON COLUMN outbox_tailer.backfill.destination IS 'The Kafka cluster and the offsets that the run has written. It resumes only if they are still there.';
COMMENT ON COLUMN outbox_tailer.backfill.is_done IS 'A row that is done dates the end of the run, and no longer changes.';

COMMENT ON COLUMN outbox_tailer.published_row.table_oid IS 'A dump stores a regclass by name, so a restored row has the table''s new OID.';

COMMENT ON COLUMN outbox_tailer.sending_row.number IS 'Counts from 1, in the order of sending.';

COMMENT ON COLUMN outbox_tailer.skip.id IS 'The audit record, which has the reason, and dates the skip.';
COMMENT ON COLUMN outbox_tailer.skip.table_name IS 'The table''s name, or `prefix:` and the prefix of a logical decoding message.';
COMMENT ON COLUMN outbox_tailer.skip.commit_lsn IS 'The commit record. NULL if the event was read from its table.';
COMMENT ON COLUMN outbox_tailer.skip.ordinal IS 'The event''s number within its transaction.';
COMMENT ON COLUMN outbox_tailer.skip.covers_all_rows IS 'Whether the skip applies to all rows with the id and the key, as that of `recover --skip` does.';
COMMENT ON COLUMN outbox_tailer.skip.undone_at IS 'When `backfill --include-skipped` published the event.';
COMMENT ON COLUMN outbox_tailer.skip.released_at IS 'When `unverified --release` let `prune` delete its row. The event stays unpublished.';

COMMENT ON COLUMN outbox_tailer.not_streamed.event_key IS 'The key''s column, ''='' and the start of the key. Empty if any key matches.';
COMMENT ON COLUMN outbox_tailer.not_streamed.content IS 'A hash of the key, the topic''s columns and the payload, which recognizes the row after an update. 0 if unknown.';

COMMENT ON COLUMN outbox_tailer.set_aside.id IS 'The order in which the events are delivered.';
COMMENT ON COLUMN outbox_tailer.set_aside.slot IS 'NULL while the row is staged.';
COMMENT ON COLUMN outbox_tailer.set_aside.key IS 'The text of the key''s column, in UTF-8.';
COMMENT ON COLUMN outbox_tailer.set_aside.commit_lsn IS 'The commit record.';
COMMENT ON COLUMN outbox_tailer.set_aside.ordinal IS 'The event''s number within its transaction.';
COMMENT ON COLUMN outbox_tailer.set_aside.way IS 'parked, dead_letter, or refused: the broker has rejected the event, and the stream has not reached it again.';
COMMENT ON COLUMN outbox_tailer.set_aside.why IS 'Why the event is unpublishable. NULL if it waits behind an earlier event of its key.';
COMMENT ON COLUMN outbox_tailer.set_aside.bytes IS 'The size of the event''s row.';
COMMENT ON COLUMN outbox_tailer.set_aside.relation IS 'pgoutput''s Relation message. NULL if the dead letter has the whole row.';
COMMENT ON COLUMN outbox_tailer.set_aside.message IS 'pgoutput''s Insert message, which holds the payload. NULL if the dead letter has the whole row.';
COMMENT ON COLUMN outbox_tailer.set_aside.wanted IS 'An operator''s request, until the worker has carried it out.';
COMMENT ON COLUMN outbox_tailer.set_aside.staged_for IS 'The slot that a staged row will get. Until then, the row does not count.';
COMMENT ON COLUMN outbox_tailer.set_aside.staged_epoch IS 'A staged row gets its slot when the worker with this epoch moves the position past it.';
COMMENT ON COLUMN outbox_tailer.set_aside.staged_recovery IS 'A staged row gets its slot when the recovery that began at this time commits.';

COMMENT ON COLUMN outbox_tailer.blocked_event.key IS 'The start of the key.';
COMMENT ON COLUMN outbox_tailer.blocked_event.bytes IS 'The size of the event''s record, if that was built.';

COMMENT ON COLUMN outbox_tailer.verification.system_identifier IS 'The server of the last pass. Transaction ids mean nothing on a server with another system identifier.';
COMMENT ON COLUMN outbox_tailer.verification.verified_tables IS 'For each table, its OID, its partitions, and the column by which `unverified` lists its rows.';
COMMENT ON COLUMN outbox_tailer.verification.verified_before IS 'Every row of verified_tables with a smaller transaction id is in Kafka, is accounted for, or is listed in `unverified`.';
COMMENT ON COLUMN outbox_tailer.verification.offsets IS 'For each topic, the offsets before which no later row can have its record.';
COMMENT ON COLUMN outbox_tailer.verification.started_at IS 'When the last complete pass started.';
COMMENT ON COLUMN outbox_tailer.verification.finished_at IS 'When the last complete pass finished.';
COMMENT ON COLUMN outbox_tailer.verification.nothing_to_compare IS 'Events were published, but their rows were deleted before a pass could read them.';
COMMENT ON COLUMN outbox_tailer.verification.unverified_events IS 'The number of rows in `unverified` that need an operator, by verdict.';
COMMENT ON COLUMN outbox_tailer.verification.failure IS 'Why the current pass has failed or is waiting.';

COMMENT ON COLUMN outbox_tailer.unverified.id_hash IS 'An id can be too long for an index. A role that prunes needs to see only its hash.';
COMMENT ON COLUMN outbox_tailer.unverified.key_hash IS 'A key can be too long for an index. A role that prunes needs to see only its hash.';
COMMENT ON COLUMN outbox_tailer.unverified.verdict IS 'accounted_for: parked or not streamed, and compared once it is published. due: that is now. not_found: it can no longer be compared. The others need an operator.';

COMMENT ON COLUMN outbox_tailer.incomparable.first_xid IS 'The first transaction of the rows.';
COMMENT ON COLUMN outbox_tailer.incomparable.end_xid IS 'The transaction after the last one of the rows.';
COMMENT ON COLUMN outbox_tailer.incomparable.after_release IS 'The audit record of the last `unverified --release --incomparable` before the range, or 0. A later one releases it.';

COMMENT ON COLUMN outbox_tailer.destination_start.setting_hash IS 'A hash of an [[outbox]] entry and its topic or format. The audit record `destinations` has them in full.';
COMMENT ON COLUMN outbox_tailer.destination_start.published_before IS 'Earlier workers have published only rows of older transactions.';
COMMENT ON COLUMN outbox_tailer.destination_start.started_at_xid IS 'The next transaction id when the worker started.';

COMMENT ON COLUMN outbox_tailer.mapping.system_identifier IS 'The server to which the transaction ids apply.';
COMMENT ON COLUMN outbox_tailer.mapping.id_table IS 'The table of id_column.';
COMMENT ON COLUMN outbox_tailer.mapping.id_column IS 'The column that has the event id, or the JSON column of which the id is a member.';
COMMENT ON COLUMN outbox_tailer.mapping.id_before IS 'Rows of older transactions can have been published with another id column.';
COMMENT ON COLUMN outbox_tailer.mapping.id_hash IS 'A hash of the setting `id`, which can list several columns. NULL if unknown.';
COMMENT ON COLUMN outbox_tailer.mapping.value_hash IS 'A hash of the settings of a record''s value. NULL if unknown, which counts as equal to any.';
COMMENT ON COLUMN outbox_tailer.mapping.value_before IS 'Rows of older transactions can have been published with other settings of the value.';
COMMENT ON COLUMN outbox_tailer.mapping.headers_hash IS 'A hash of the settings of a record''s headers. NULL if unknown, which counts as equal to any.';
COMMENT ON COLUMN outbox_tailer.mapping.headers_before IS 'Rows of older transactions can have been published with other settings of the headers.';
COMMENT ON COLUMN outbox_tailer.mapping.dead_letter_topic_before IS 'Rows of older transactions can have their dead letters in another topic.';

COMMENT ON COLUMN outbox_tailer.row_ages.epoch IS 'Once the position has another epoch, only updaters still counts.';
COMMENT ON COLUMN outbox_tailer.row_ages.since_xid IS 'The transaction from which on workers have seen every published UPDATE.';
COMMENT ON COLUMN outbox_tailer.row_ages.updaters IS 'The transactions that can have updated older rows.';
COMMENT ON COLUMN outbox_tailer.row_ages.session_xids IS 'For each of the last sessions, the first transaction that no earlier one had published.';
COMMENT ON COLUMN outbox_tailer.row_ages.session_times IS 'When each of those sessions started.';

COMMENT ON COLUMN outbox_tailer.pruning.has_deleted IS 'Whether a worker has ever deleted rows.';
COMMENT ON COLUMN outbox_tailer.pruning.kept IS 'The number of expired rows that the last attempt has kept, by reason.';

COMMENT ON COLUMN outbox_tailer.pruned_rows.table_oid IS 'An outbox table or a partition.';
COMMENT ON COLUMN outbox_tailer.pruned_rows.rows IS 'Grows before each DELETE, because PostgreSQL also counts one that is rolled back.';

COMMENT ON COLUMN outbox_tailer.delete_count.is_first IS 'Whether the setup of the stream has stored the row. The others belong to the watermark with their LSN.';
COMMENT ON COLUMN outbox_tailer.delete_count.lsn IS 'The end of the WAL after the count.';
COMMENT ON COLUMN outbox_tailer.delete_count.period IS 'Identifies the tables and the last reset of the statistics. Only counts of one period are compared.';
COMMENT ON COLUMN outbox_tailer.delete_count.unexplained IS 'PostgreSQL''s count, less the rows in pruned_rows.';
COMMENT ON COLUMN outbox_tailer.delete_count.is_settled IS 'Whether nothing was pruned in the minute before.';

INSERT INTO outbox_tailer.schema_version (version) VALUES (6);

END
$version_6$;
