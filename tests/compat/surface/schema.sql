SELECT pg_catalog.set_config('search_path', '', false);
CREATE SCHEMA outbox_tailer;
ALTER SCHEMA outbox_tailer OWNER TO postgres;
CREATE TABLE outbox_tailer.audit (
    id bigint NOT NULL,
    at timestamp with time zone DEFAULT now() NOT NULL,
    slot text NOT NULL,
    action text NOT NULL,
    actor text DEFAULT SESSION_USER NOT NULL,
    detail jsonb DEFAULT '{}'::jsonb NOT NULL,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.audit'::regclass NOT NULL,
    CONSTRAINT audit_slot_check CHECK ((slot !~~ '%/%'::text))
);
ALTER TABLE outbox_tailer.audit OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.audit IS 'Who ran which command, and what it gave up.';
COMMENT ON COLUMN outbox_tailer.audit.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.audit.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.audit.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.audit.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
ALTER TABLE outbox_tailer.audit ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_tailer.audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox_tailer.backfill (
    id bigint NOT NULL,
    slot text NOT NULL,
    table_name text,
    resumes_at text,
    is_keyless boolean DEFAULT false NOT NULL,
    boundary pg_lsn,
    destination jsonb DEFAULT '{}'::jsonb NOT NULL,
    published bigint DEFAULT 0 NOT NULL,
    expired_events bigint DEFAULT 0 NOT NULL,
    is_done boolean DEFAULT false NOT NULL,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.backfill'::regclass NOT NULL
);
ALTER TABLE outbox_tailer.backfill OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.backfill IS 'The progress of each run of `backfill`.';
COMMENT ON COLUMN outbox_tailer.backfill.id IS 'The audit record, which has the selection.';
COMMENT ON COLUMN outbox_tailer.backfill.table_name IS 'The table in which an interrupted run resumes.';
COMMENT ON COLUMN outbox_tailer.backfill.resumes_at IS 'The key at which an interrupted run resumes or, if is_keyless is set, the id.';
COMMENT ON COLUMN outbox_tailer.backfill.is_keyless IS 'Whether the run has reached the events without a key.';
COMMENT ON COLUMN outbox_tailer.backfill.boundary IS 'The end of the WAL when the first snapshot was taken.';
COMMENT ON COLUMN outbox_tailer.backfill.destination IS 'The Kafka cluster and the offsets that the run has written. It resumes only if they are still there.';
COMMENT ON COLUMN outbox_tailer.backfill.is_done IS 'A row that is done dates the end of the run, and no longer changes.';
COMMENT ON COLUMN outbox_tailer.backfill.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.backfill.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.backfill.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.backfill.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.blocked_event (
    slot text NOT NULL,
    table_name text NOT NULL,
    event_id text NOT NULL,
    key text,
    commit_lsn pg_lsn NOT NULL,
    ordinal bigint NOT NULL,
    bytes bigint
);
ALTER TABLE outbox_tailer.blocked_event OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.blocked_event IS 'The oldest event that Kafka does not accept, so that `skip` can name it although the worker has not halted.';
COMMENT ON COLUMN outbox_tailer.blocked_event.key IS 'The start of the key.';
COMMENT ON COLUMN outbox_tailer.blocked_event.bytes IS 'The size of the event''s record, if that was built.';
CREATE TABLE outbox_tailer.catalog_writer (
    slot text NOT NULL,
    xid bigint NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.catalog_writer'::regclass NOT NULL
);
ALTER TABLE outbox_tailer.catalog_writer OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.catalog_writer IS 'The transactions that have defined or altered the outbox tables. The system catalogs have only 32 of their bits.';
COMMENT ON COLUMN outbox_tailer.catalog_writer.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.catalog_writer.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.delete_count (
    slot text NOT NULL,
    is_first boolean NOT NULL,
    lsn pg_lsn NOT NULL,
    period text NOT NULL,
    unexplained bigint NOT NULL,
    is_settled boolean NOT NULL
);
ALTER TABLE outbox_tailer.delete_count OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.delete_count IS 'The deletes from the outbox tables that PostgreSQL had counted at an LSN. A recovery considers only later ones.';
COMMENT ON COLUMN outbox_tailer.delete_count.is_first IS 'Whether the setup of the stream has stored the row. The others belong to the watermark with their LSN.';
COMMENT ON COLUMN outbox_tailer.delete_count.lsn IS 'The end of the WAL after the count.';
COMMENT ON COLUMN outbox_tailer.delete_count.period IS 'Identifies the tables and the last reset of the statistics. Only counts of one period are compared.';
COMMENT ON COLUMN outbox_tailer.delete_count.unexplained IS 'PostgreSQL''s count, less the rows in pruned_rows.';
COMMENT ON COLUMN outbox_tailer.delete_count.is_settled IS 'Whether nothing was pruned in the minute before.';
CREATE TABLE outbox_tailer.destination_start (
    slot text NOT NULL,
    setting_hash text NOT NULL,
    published_before bigint NOT NULL,
    started_at_xid bigint NOT NULL
);
ALTER TABLE outbox_tailer.destination_start OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.destination_start IS 'When a worker first used a topic or a format, so that verification does not look there for older rows.';
COMMENT ON COLUMN outbox_tailer.destination_start.setting_hash IS 'A hash of an [[outbox]] entry and its topic or format. The audit record `destinations` has them in full.';
COMMENT ON COLUMN outbox_tailer.destination_start.published_before IS 'Earlier workers have published only rows of older transactions.';
COMMENT ON COLUMN outbox_tailer.destination_start.started_at_xid IS 'The next transaction id when the worker started.';
CREATE TABLE outbox_tailer.expired_events (
    slot text NOT NULL,
    publisher text NOT NULL,
    events bigint NOT NULL,
    CONSTRAINT expired_events_publisher_check CHECK ((publisher = ANY (ARRAY['worker'::text, 'cutover'::text])))
);
ALTER TABLE outbox_tailer.expired_events OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.expired_events IS 'The number of events that were published with a timestamp past the retention of their topic.';
CREATE TABLE outbox_tailer.incomparable (
    slot text NOT NULL,
    table_oid oid NOT NULL,
    first_xid bigint NOT NULL,
    end_xid bigint NOT NULL,
    after_release bigint NOT NULL
);
ALTER TABLE outbox_tailer.incomparable OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.incomparable IS 'The rows that can no longer be compared with Kafka, as ranges of transactions. `prune` keeps them.';
COMMENT ON COLUMN outbox_tailer.incomparable.first_xid IS 'The first transaction of the rows.';
COMMENT ON COLUMN outbox_tailer.incomparable.end_xid IS 'The transaction after the last one of the rows.';
COMMENT ON COLUMN outbox_tailer.incomparable.after_release IS 'The audit record of the last `unverified --release --incomparable` before the range, or 0. A later one releases it.';
CREATE TABLE outbox_tailer.key_schema (
    slot text NOT NULL,
    subject text NOT NULL,
    version bigint NOT NULL,
    schema_id bigint NOT NULL,
    omits_length boolean NOT NULL
);
ALTER TABLE outbox_tailer.key_schema OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.key_schema IS 'The Avro schema of the keys of each subject. Another one would move keys to other partitions.';
COMMENT ON COLUMN outbox_tailer.key_schema.omits_length IS 'Whether the schema is `bytes`, and the keys have no length prefix.';
CREATE TABLE outbox_tailer.lost_topic (
    slot text NOT NULL,
    topic text NOT NULL,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.lost_topic'::regclass NOT NULL
);
ALTER TABLE outbox_tailer.lost_topic OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.lost_topic IS 'The topics that have lost records. `prune` keeps the rows of their tables until an operator accepts the loss.';
COMMENT ON COLUMN outbox_tailer.lost_topic.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.lost_topic.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.lost_topic.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.lost_topic.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.mapping (
    slot text NOT NULL,
    table_name text NOT NULL,
    system_identifier text NOT NULL,
    id_table oid NOT NULL,
    id_column text NOT NULL,
    id_is_member boolean NOT NULL,
    id_attnum smallint NOT NULL,
    id_kind text NOT NULL,
    id_before bigint,
    value_hash text,
    value_before bigint,
    headers_hash text,
    headers_before bigint,
    dead_letter_topic text,
    dead_letter_topic_before bigint,
    id_hash text,
    CONSTRAINT mapping_id_kind_check CHECK ((id_kind = ANY (ARRAY['number'::text, 'uuid'::text, 'other'::text])))
);
ALTER TABLE outbox_tailer.mapping OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.mapping IS 'The settings with which the last worker has built the records of each table, and when they changed.';
COMMENT ON COLUMN outbox_tailer.mapping.system_identifier IS 'The server to which the transaction ids apply.';
COMMENT ON COLUMN outbox_tailer.mapping.id_table IS 'The table of id_column.';
COMMENT ON COLUMN outbox_tailer.mapping.id_column IS 'The column that has the event id, or the JSON column of which the id is a member.';
COMMENT ON COLUMN outbox_tailer.mapping.id_before IS 'Rows of older transactions can have been published with another id column.';
COMMENT ON COLUMN outbox_tailer.mapping.value_hash IS 'A hash of the settings of a record''s value. NULL if unknown, which counts as equal to any.';
COMMENT ON COLUMN outbox_tailer.mapping.value_before IS 'Rows of older transactions can have been published with other settings of the value.';
COMMENT ON COLUMN outbox_tailer.mapping.headers_hash IS 'A hash of the settings of a record''s headers. NULL if unknown, which counts as equal to any.';
COMMENT ON COLUMN outbox_tailer.mapping.headers_before IS 'Rows of older transactions can have been published with other settings of the headers.';
COMMENT ON COLUMN outbox_tailer.mapping.dead_letter_topic_before IS 'Rows of older transactions can have their dead letters in another topic.';
COMMENT ON COLUMN outbox_tailer.mapping.id_hash IS 'A hash of the setting `id`, which can list several columns. NULL if unknown.';
CREATE TABLE outbox_tailer.not_streamed (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    event_id text NOT NULL,
    event_key text DEFAULT ''::text NOT NULL,
    content bigint DEFAULT 0 NOT NULL,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.not_streamed'::regclass NOT NULL,
    CONSTRAINT not_streamed_slot_check CHECK ((slot !~~ '%/%'::text))
);
ALTER TABLE outbox_tailer.not_streamed OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.not_streamed IS 'The rows that a slot never streams, such as those that existed when it was created.';
COMMENT ON COLUMN outbox_tailer.not_streamed.event_key IS 'The key''s column, ''='' and the start of the key. Empty if any key matches.';
COMMENT ON COLUMN outbox_tailer.not_streamed.content IS 'A hash of the key, the topic''s columns and the payload, which recognizes the row after an update. 0 if unknown.';
COMMENT ON COLUMN outbox_tailer.not_streamed.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.not_streamed.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.not_streamed.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.not_streamed.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.ownership (
    table_oid regclass NOT NULL,
    slot text NOT NULL,
    column_name text NOT NULL,
    fence_lsn pg_lsn,
    phase text NOT NULL,
    consumers_caught_up boolean DEFAULT false NOT NULL,
    CONSTRAINT ownership_phase_check CHECK ((phase = ANY (ARRAY['draining'::text, 'ours'::text, 'returning'::text, 'returned'::text])))
);
ALTER TABLE outbox_tailer.ownership OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.ownership IS 'For each table that pollers have published, whether they or the worker deliver its rows.';
COMMENT ON COLUMN outbox_tailer.ownership.column_name IS 'The column that marks each row''s publisher.';
COMMENT ON COLUMN outbox_tailer.ownership.fence_lsn IS 'The cutover LSN, after which no row of the pollers was committed. NULL until the cutover trigger exists.';
COMMENT ON COLUMN outbox_tailer.ownership.phase IS 'draining: the pollers finish; ours: the worker delivers; returning: the worker finishes; returned: the pollers deliver again.';
COMMENT ON COLUMN outbox_tailer.ownership.consumers_caught_up IS 'Whether an operator has run `cutover --consumers-caught-up` since the last cutover.';
CREATE TABLE outbox_tailer."position" (
    slot text NOT NULL,
    system_identifier text NOT NULL,
    timeline bigint NOT NULL,
    database text NOT NULL,
    publication text NOT NULL,
    descriptor jsonb NOT NULL,
    confirmed_lsn pg_lsn NOT NULL,
    last_commit_at timestamp with time zone,
    epoch bigint DEFAULT 0 NOT NULL,
    instance text,
    kafka_cluster text,
    partitions jsonb DEFAULT '{}'::jsonb NOT NULL,
    refusal jsonb,
    updated_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer."position" OWNER TO postgres;
COMMENT ON TABLE outbox_tailer."position" IS 'For each replication slot, the LSN up to which Kafka has every event.';
COMMENT ON COLUMN outbox_tailer."position".descriptor IS 'The publication and its tables as they were accepted, with OIDs and xmins.';
COMMENT ON COLUMN outbox_tailer."position".confirmed_lsn IS 'Kafka has acknowledged every event up to this LSN.';
COMMENT ON COLUMN outbox_tailer."position".last_commit_at IS 'The time of the last commit up to confirmed_lsn.';
COMMENT ON COLUMN outbox_tailer."position".epoch IS 'Grows whenever a worker takes the slot, or a command changes the row.';
COMMENT ON COLUMN outbox_tailer."position".partitions IS 'For each topic, the partition count that the partitioner uses.';
COMMENT ON COLUMN outbox_tailer."position".refusal IS 'Why the worker has halted, or NULL.';
CREATE TABLE outbox_tailer.pruned_rows (
    table_oid oid NOT NULL,
    slot text NOT NULL,
    rows bigint NOT NULL,
    last_batch_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.pruned_rows OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.pruned_rows IS 'The number of rows that pruning has tried to delete. Those deletes stop no recovery.';
COMMENT ON COLUMN outbox_tailer.pruned_rows.table_oid IS 'An outbox table or a partition.';
COMMENT ON COLUMN outbox_tailer.pruned_rows.rows IS 'Grows before each DELETE, because PostgreSQL also counts one that is rolled back.';
CREATE TABLE outbox_tailer.pruning (
    slot text NOT NULL,
    has_deleted boolean DEFAULT false NOT NULL,
    kept jsonb DEFAULT '{}'::jsonb NOT NULL,
    failure text
);
ALTER TABLE outbox_tailer.pruning OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.pruning IS 'The result of the last attempt of the worker to prune.';
COMMENT ON COLUMN outbox_tailer.pruning.has_deleted IS 'Whether a worker has ever deleted rows.';
COMMENT ON COLUMN outbox_tailer.pruning.kept IS 'The number of expired rows that the last attempt has kept, by reason.';
CREATE TABLE outbox_tailer.published_row (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    digest text NOT NULL
);
ALTER TABLE outbox_tailer.published_row OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.published_row IS 'The existing rows that an unfinished `init` has published, and that its next run omits.';
COMMENT ON COLUMN outbox_tailer.published_row.table_oid IS 'A dump stores a regclass by name, so a restored row has the table''s new OID.';
CREATE TABLE outbox_tailer.released_row (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    event_id text NOT NULL,
    event_key text NOT NULL,
    content bigint NOT NULL,
    dated_xid bigint NOT NULL,
    dated_exactly boolean NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.released_row'::regclass NOT NULL
);
ALTER TABLE outbox_tailer.released_row OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.released_row IS 'The entries of `not_streamed` that an operator has released. Their rows need no record, and `prune` deletes each with its row.';
COMMENT ON COLUMN outbox_tailer.released_row.event_key IS 'The key''s column, ''='' and the start of the key. Empty if any key matches.';
COMMENT ON COLUMN outbox_tailer.released_row.content IS 'A hash of the key, the topic''s columns and the payload, which recognizes the row after an update. 0 if unknown.';
COMMENT ON COLUMN outbox_tailer.released_row.dated_xid IS 'The transaction that recorded the row as not streamed. A newer row is released only if it has the same content.';
COMMENT ON COLUMN outbox_tailer.released_row.dated_exactly IS 'False if dated_xid says nothing about the rows of this table, so that only the content counts.';
COMMENT ON COLUMN outbox_tailer.released_row.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.released_row.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.row_ages (
    slot text NOT NULL,
    epoch bigint NOT NULL,
    since_xid bigint,
    updaters int8multirange NOT NULL,
    session_xids bigint[] NOT NULL,
    session_times timestamp with time zone[] NOT NULL,
    CONSTRAINT row_ages_check CHECK ((cardinality(session_times) = cardinality(session_xids)))
);
ALTER TABLE outbox_tailer.row_ages OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.row_ages IS 'What the stream has shown about the age of rows, so that a lost record is not mistaken for an expired one.';
COMMENT ON COLUMN outbox_tailer.row_ages.epoch IS 'Once the position has another epoch, only updaters still counts.';
COMMENT ON COLUMN outbox_tailer.row_ages.since_xid IS 'The transaction from which on workers have seen every published UPDATE.';
COMMENT ON COLUMN outbox_tailer.row_ages.updaters IS 'The transactions that can have updated older rows.';
COMMENT ON COLUMN outbox_tailer.row_ages.session_xids IS 'For each of the last sessions, the first transaction that no earlier one had published.';
COMMENT ON COLUMN outbox_tailer.row_ages.session_times IS 'When each of those sessions started.';
CREATE TABLE outbox_tailer.schema_version (
    version integer NOT NULL,
    applied_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.schema_version OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.schema_version IS 'The versions that this schema has had. The highest one is the present one.';
CREATE TABLE outbox_tailer.sending_row (
    slot text NOT NULL,
    batch text NOT NULL,
    number bigint NOT NULL,
    table_oid regclass NOT NULL,
    digest text NOT NULL
);
ALTER TABLE outbox_tailer.sending_row OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.sending_row IS 'The existing rows that `init` has sent in a Kafka transaction whose outcome is not recorded yet.';
COMMENT ON COLUMN outbox_tailer.sending_row.number IS 'Counts from 1, in the order of sending.';
CREATE TABLE outbox_tailer.set_aside (
    id bigint NOT NULL,
    slot text,
    table_oid regclass NOT NULL,
    event_id text NOT NULL,
    key bytea,
    commit_lsn pg_lsn NOT NULL,
    ordinal bigint NOT NULL,
    committed_at timestamp with time zone NOT NULL,
    way text NOT NULL,
    why text,
    bytes bigint NOT NULL,
    relation bytea,
    message bytea,
    has_copy boolean GENERATED ALWAYS AS ((message IS NOT NULL)) STORED NOT NULL,
    wanted text,
    set_aside_at timestamp with time zone DEFAULT now() NOT NULL,
    staged_for text,
    staged_epoch bigint,
    staged_recovery timestamp with time zone,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.set_aside'::regclass NOT NULL,
    CONSTRAINT set_aside_check CHECK (((staged_for IS NULL) <> (slot IS NULL))),
    CONSTRAINT set_aside_slot_check CHECK ((slot !~~ '%/%'::text)),
    CONSTRAINT set_aside_staged_by_check CHECK ((num_nonnulls(slot, staged_epoch, staged_recovery) = 1)),
    CONSTRAINT set_aside_wanted_check CHECK ((wanted = ANY (ARRAY['retry'::text, 'give_up'::text]))),
    CONSTRAINT set_aside_way_check CHECK ((way = ANY (ARRAY['parked'::text, 'dead_letter'::text, 'refused'::text])))
);
ALTER TABLE outbox_tailer.set_aside OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.set_aside IS 'Parked events and dead letters, with a copy of the row unless the dead letter has all of it.';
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
COMMENT ON COLUMN outbox_tailer.set_aside.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.set_aside.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.set_aside.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.set_aside.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
ALTER TABLE outbox_tailer.set_aside ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_tailer.set_aside_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox_tailer.skip (
    id bigint NOT NULL,
    slot text NOT NULL,
    table_name text NOT NULL,
    event_id text NOT NULL,
    key text,
    commit_lsn pg_lsn,
    ordinal bigint NOT NULL,
    covers_all_rows boolean NOT NULL,
    undone_at timestamp with time zone,
    released_at timestamp with time zone
);
ALTER TABLE outbox_tailer.skip OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.skip IS 'The events that an operator has decided not to publish.';
COMMENT ON COLUMN outbox_tailer.skip.id IS 'The audit record, which has the reason, and dates the skip.';
COMMENT ON COLUMN outbox_tailer.skip.table_name IS 'The table''s name, or `prefix:` and the prefix of a logical decoding message.';
COMMENT ON COLUMN outbox_tailer.skip.commit_lsn IS 'The commit record. NULL if the event was read from its table.';
COMMENT ON COLUMN outbox_tailer.skip.ordinal IS 'The event''s number within its transaction.';
COMMENT ON COLUMN outbox_tailer.skip.covers_all_rows IS 'Whether the skip applies to all rows with the id and the key, as that of `recover --skip` does.';
COMMENT ON COLUMN outbox_tailer.skip.undone_at IS 'When `backfill --include-skipped` published the event.';
COMMENT ON COLUMN outbox_tailer.skip.released_at IS 'When `unverified --release` let `prune` delete its row. The event stays unpublished.';
CREATE TABLE outbox_tailer.topic_offset (
    slot text NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    end_offset bigint,
    last_record_offset bigint,
    last_record_hash bigint,
    CONSTRAINT topic_offset_check CHECK (((last_record_hash IS NULL) = (last_record_offset IS NULL)))
);
ALTER TABLE outbox_tailer.topic_offset OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.topic_offset IS 'How far each partition has reached. One that ends earlier, or has another record there, has lost records.';
COMMENT ON COLUMN outbox_tailer.topic_offset.end_offset IS 'The highest end offset that Kafka has acknowledged to a publisher.';
COMMENT ON COLUMN outbox_tailer.topic_offset.last_record_offset IS 'The offset of the last record that a verification pass has read.';
COMMENT ON COLUMN outbox_tailer.topic_offset.last_record_hash IS 'A hash of the record at last_record_offset.';
CREATE TABLE outbox_tailer.unverified (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    event_id text NOT NULL,
    key text NOT NULL,
    id_hash bigint GENERATED ALWAYS AS (hashtextextended(event_id, (0)::bigint)) STORED,
    key_hash bigint GENERATED ALWAYS AS (hashtextextended(key, (0)::bigint)) STORED,
    verdict text NOT NULL,
    reason text,
    found_at timestamp with time zone DEFAULT now() NOT NULL,
    id bigint NOT NULL,
    dated_xid bigint DEFAULT ((pg_current_xact_id())::text)::bigint NOT NULL,
    dated_exactly boolean DEFAULT true NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.unverified'::regclass NOT NULL,
    CONSTRAINT unverified_slot_check CHECK ((slot !~~ '%/%'::text)),
    CONSTRAINT unverified_verdict_check CHECK ((verdict = ANY (ARRAY['missing'::text, 'different'::text, 'out_of_order'::text, 'cannot_tell'::text, 'accounted_for'::text, 'due'::text, 'not_found'::text])))
);
ALTER TABLE outbox_tailer.unverified OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.unverified IS 'The rows whose record a verification pass has not found. `prune` keeps them.';
COMMENT ON COLUMN outbox_tailer.unverified.id_hash IS 'An id can be too long for an index. A role that prunes needs to see only its hash.';
COMMENT ON COLUMN outbox_tailer.unverified.key_hash IS 'A key can be too long for an index. A role that prunes needs to see only its hash.';
COMMENT ON COLUMN outbox_tailer.unverified.verdict IS 'accounted_for: parked or not streamed, and compared once it is published. due: that is now. not_found: it can no longer be compared. The others need an operator.';
COMMENT ON COLUMN outbox_tailer.unverified.dated_xid IS 'The transaction in which this happened. Outbox rows are older or newer than it.';
COMMENT ON COLUMN outbox_tailer.unverified.dated_exactly IS 'False if that transaction is unknown, and dated_xid is only an upper bound.';
COMMENT ON COLUMN outbox_tailer.unverified.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.unverified.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
ALTER TABLE outbox_tailer.unverified ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_tailer.unverified_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox_tailer.verification (
    slot text NOT NULL,
    system_identifier text DEFAULT ''::text NOT NULL,
    timeline bigint DEFAULT 0 NOT NULL,
    verified_tables jsonb DEFAULT '[]'::jsonb NOT NULL,
    verified_before bigint DEFAULT 0 NOT NULL,
    offsets jsonb DEFAULT '{}'::jsonb NOT NULL,
    started_at timestamp with time zone,
    finished_at timestamp with time zone,
    compared_events bigint DEFAULT 0 NOT NULL,
    last_pass_events bigint DEFAULT 0 NOT NULL,
    nothing_to_compare boolean DEFAULT false NOT NULL,
    unverified_events jsonb DEFAULT '{}'::jsonb NOT NULL,
    failure text,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.verification'::regclass NOT NULL,
    CONSTRAINT verification_slot_check CHECK ((slot !~~ '%/%'::text))
);
ALTER TABLE outbox_tailer.verification OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.verification IS 'For each slot, how far verification passes have compared the rows with Kafka.';
COMMENT ON COLUMN outbox_tailer.verification.system_identifier IS 'The server of the last pass. Transaction ids mean nothing on a server with another system identifier.';
COMMENT ON COLUMN outbox_tailer.verification.verified_tables IS 'For each table, its OID, its partitions, and the column by which `unverified` lists its rows.';
COMMENT ON COLUMN outbox_tailer.verification.verified_before IS 'Every row of verified_tables with a smaller transaction id is in Kafka, is accounted for, or is listed in `unverified`.';
COMMENT ON COLUMN outbox_tailer.verification.offsets IS 'For each topic, the offsets before which no later row can have its record.';
COMMENT ON COLUMN outbox_tailer.verification.started_at IS 'When the last complete pass started.';
COMMENT ON COLUMN outbox_tailer.verification.finished_at IS 'When the last complete pass finished.';
COMMENT ON COLUMN outbox_tailer.verification.nothing_to_compare IS 'Events were published, but their rows were deleted before a pass could read them.';
COMMENT ON COLUMN outbox_tailer.verification.unverified_events IS 'The number of rows in `unverified` that need an operator, by verdict.';
COMMENT ON COLUMN outbox_tailer.verification.failure IS 'Why the current pass has failed or is waiting.';
COMMENT ON COLUMN outbox_tailer.verification.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.verification.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
CREATE TABLE outbox_tailer.watermark (
    slot text NOT NULL,
    lsn pg_lsn NOT NULL,
    snapshot pg_snapshot NOT NULL,
    taken_at timestamp with time zone DEFAULT now() NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid DEFAULT 'outbox_tailer.watermark'::regclass NOT NULL,
    CONSTRAINT watermark_slot_check CHECK ((slot !~~ '%/%'::text))
);
ALTER TABLE outbox_tailer.watermark OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.watermark IS 'Snapshots, each with the end of the WAL just after it. They prove that the stream has passed a row.';
COMMENT ON COLUMN outbox_tailer.watermark.written_by IS 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.';
COMMENT ON COLUMN outbox_tailer.watermark.written_to IS 'The OID that this table had then. If it has another, the row is a copy.';
ALTER TABLE ONLY outbox_tailer.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.backfill
    ADD CONSTRAINT backfill_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.blocked_event
    ADD CONSTRAINT blocked_event_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.catalog_writer
    ADD CONSTRAINT catalog_writer_pkey PRIMARY KEY (slot, xid);
ALTER TABLE ONLY outbox_tailer.delete_count
    ADD CONSTRAINT delete_count_pkey PRIMARY KEY (slot, is_first, lsn);
ALTER TABLE ONLY outbox_tailer.destination_start
    ADD CONSTRAINT destination_start_pkey PRIMARY KEY (slot, setting_hash);
ALTER TABLE ONLY outbox_tailer.expired_events
    ADD CONSTRAINT expired_events_pkey PRIMARY KEY (slot, publisher);
ALTER TABLE ONLY outbox_tailer.incomparable
    ADD CONSTRAINT incomparable_pkey PRIMARY KEY (slot, table_oid, first_xid, end_xid, after_release);
ALTER TABLE ONLY outbox_tailer.key_schema
    ADD CONSTRAINT key_schema_pkey PRIMARY KEY (slot, subject);
ALTER TABLE ONLY outbox_tailer.lost_topic
    ADD CONSTRAINT lost_topic_pkey PRIMARY KEY (slot, topic);
ALTER TABLE ONLY outbox_tailer.mapping
    ADD CONSTRAINT mapping_pkey PRIMARY KEY (slot, table_name);
ALTER TABLE ONLY outbox_tailer.not_streamed
    ADD CONSTRAINT not_streamed_pkey PRIMARY KEY (slot, table_oid, event_id, event_key, content);
ALTER TABLE ONLY outbox_tailer.ownership
    ADD CONSTRAINT ownership_pkey PRIMARY KEY (table_oid);
ALTER TABLE ONLY outbox_tailer."position"
    ADD CONSTRAINT position_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.pruned_rows
    ADD CONSTRAINT pruned_rows_pkey PRIMARY KEY (table_oid, slot);
ALTER TABLE ONLY outbox_tailer.pruning
    ADD CONSTRAINT pruning_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.published_row
    ADD CONSTRAINT published_row_pkey PRIMARY KEY (slot, table_oid, digest);
ALTER TABLE ONLY outbox_tailer.released_row
    ADD CONSTRAINT released_row_pkey PRIMARY KEY (slot, table_oid, event_id, event_key, content);
ALTER TABLE ONLY outbox_tailer.row_ages
    ADD CONSTRAINT row_ages_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.schema_version
    ADD CONSTRAINT schema_version_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox_tailer.sending_row
    ADD CONSTRAINT sending_row_pkey PRIMARY KEY (slot, batch, number);
ALTER TABLE ONLY outbox_tailer.set_aside
    ADD CONSTRAINT set_aside_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.skip
    ADD CONSTRAINT skip_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.topic_offset
    ADD CONSTRAINT topic_offset_pkey PRIMARY KEY (slot, topic, partition);
ALTER TABLE ONLY outbox_tailer.unverified
    ADD CONSTRAINT unverified_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.unverified
    ADD CONSTRAINT unverified_slot_table_oid_id_hash_key_hash_key UNIQUE (slot, table_oid, id_hash, key_hash);
ALTER TABLE ONLY outbox_tailer.verification
    ADD CONSTRAINT verification_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.watermark
    ADD CONSTRAINT watermark_pkey PRIMARY KEY (slot, lsn);
CREATE INDEX audit_slot_action ON outbox_tailer.audit USING btree (slot, action);
CREATE INDEX set_aside_slot ON outbox_tailer.set_aside USING btree (slot, way, id);
CREATE INDEX set_aside_staged ON outbox_tailer.set_aside USING btree (staged_for) WHERE (staged_for IS NOT NULL);
CREATE INDEX skip_slot ON outbox_tailer.skip USING btree (slot);
CREATE INDEX unverified_verdict ON outbox_tailer.unverified USING btree (slot, verdict);
ALTER TABLE ONLY outbox_tailer.backfill
    ADD CONSTRAINT backfill_id_fkey FOREIGN KEY (id) REFERENCES outbox_tailer.audit(id);
ALTER TABLE ONLY outbox_tailer.incomparable
    ADD CONSTRAINT incomparable_slot_fkey FOREIGN KEY (slot) REFERENCES outbox_tailer.verification(slot) ON DELETE CASCADE;
ALTER TABLE ONLY outbox_tailer.skip
    ADD CONSTRAINT skip_id_fkey FOREIGN KEY (id) REFERENCES outbox_tailer.audit(id);
