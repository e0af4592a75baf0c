-- Creates schema outbox_tailer, version 5. The later files follow it in order, and have the comments of its columns.
-- Releases have run this file, so it must not change: see "Adding a version" in docs/stored-state.md.
--
-- Transaction ids have 64 bits. Each table has a primary key, because a publication can include all tables.

DO $schema$
DECLARE
    dating record;
BEGIN

IF to_regclass('outbox_tailer.audit') IS NOT NULL THEN
    IF (SELECT max(version) FROM outbox_tailer.schema_version) >= 5 THEN
        RETURN;
    END IF;
    RAISE 'schema outbox_tailer is that of another release' USING HINT = 'To upgrade it, run outbox-tailer init.';
END IF;

-- CREATE SCHEMA IF NOT EXISTS would need the CREATE privilege on the database even if the schema exists.
IF to_regnamespace('outbox_tailer') IS NULL THEN
    CREATE SCHEMA outbox_tailer;
END IF;

-- An upgrade keeps this table and the next one.
CREATE TABLE IF NOT EXISTS outbox_tailer.schema_version (
    version    integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);
COMMENT ON TABLE outbox_tailer.schema_version IS 'The versions that this schema has had. The highest one is the present one.';

------------------------------------------------------------------------------------------------------------------------
-- The stream

-- The position moves only by compare-and-swap on (epoch, confirmed_lsn).
CREATE TABLE IF NOT EXISTS outbox_tailer.position (
    slot              text PRIMARY KEY,
    system_identifier text NOT NULL,
    timeline          bigint NOT NULL,
    database          text NOT NULL,
    publication       text NOT NULL,
    descriptor        jsonb NOT NULL,
    confirmed_lsn     pg_lsn NOT NULL,
    last_commit_at    timestamptz,
    epoch             bigint NOT NULL DEFAULT 0,
    instance          text,
    kafka_cluster     text,
    partitions        jsonb NOT NULL DEFAULT '{}',
    refusal           jsonb,
    updated_at        timestamptz NOT NULL DEFAULT now()
);
COMMENT ON TABLE outbox_tailer.position IS 'For each replication slot, the LSN up to which Kafka has every event.';

CREATE TABLE outbox_tailer.ownership (
    table_oid           regclass PRIMARY KEY,
    slot                text NOT NULL,
    column_name         text NOT NULL,
    fence_lsn           pg_lsn,
    phase               text NOT NULL CHECK (phase IN ('draining', 'ours', 'returning', 'returned')),
    consumers_caught_up boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE outbox_tailer.ownership IS 'For each table that pollers have published, whether they or the worker deliver its rows.';

CREATE TABLE outbox_tailer.key_schema (
    slot         text NOT NULL,
    subject      text NOT NULL,
    version      bigint NOT NULL,
    schema_id    bigint NOT NULL,
    omits_length boolean NOT NULL,
    PRIMARY KEY (slot, subject)
);
COMMENT ON TABLE outbox_tailer.key_schema IS 'The Avro schema of the keys of each subject. Another one would move keys to other partitions.';

CREATE TABLE outbox_tailer.topic_offset (
    slot               text NOT NULL,
    topic              text NOT NULL,
    partition          integer NOT NULL,
    end_offset         bigint,
    last_record_offset bigint,
    last_record_hash   bigint CHECK ((last_record_hash IS NULL) = (last_record_offset IS NULL)),
    PRIMARY KEY (slot, topic, partition)
);
COMMENT ON TABLE outbox_tailer.topic_offset IS 'How far each partition has reached. One that ends earlier, or has another record there, has lost records.';

------------------------------------------------------------------------------------------------------------------------
-- Commands

-- Rows are only inserted. A later release can add actions, so that column has no CHECK constraint.
CREATE TABLE outbox_tailer.audit (
    id            bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at            timestamptz NOT NULL DEFAULT now(),
    slot          text NOT NULL CHECK (slot NOT LIKE '%/%'),
    action        text NOT NULL,
    actor         text NOT NULL DEFAULT session_user,
    detail        jsonb NOT NULL DEFAULT '{}',
    dated_xid     bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly boolean NOT NULL DEFAULT true,
    written_by    xid8 DEFAULT pg_current_xact_id(),
    written_to    oid NOT NULL DEFAULT 'outbox_tailer.audit'::regclass
);
CREATE INDEX audit_slot_action ON outbox_tailer.audit (slot, action);
COMMENT ON TABLE outbox_tailer.audit IS 'Who ran which command, and what it gave up.';

CREATE TABLE outbox_tailer.backfill (
    id             bigint PRIMARY KEY REFERENCES outbox_tailer.audit,
    slot           text NOT NULL,
    table_name     text,
    resumes_at     text,
    is_keyless     boolean NOT NULL DEFAULT false,
    boundary       pg_lsn,
    destination    jsonb NOT NULL DEFAULT '{}',
    published      bigint NOT NULL DEFAULT 0,
    expired_events bigint NOT NULL DEFAULT 0,
    is_done        boolean NOT NULL DEFAULT false,
    dated_xid      bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly  boolean NOT NULL DEFAULT true,
    written_by     xid8 DEFAULT pg_current_xact_id(),
    written_to     oid NOT NULL DEFAULT 'outbox_tailer.backfill'::regclass
);
COMMENT ON TABLE outbox_tailer.backfill IS 'The progress of each run of `backfill`.';

CREATE TABLE outbox_tailer.published_row (
    slot      text NOT NULL,
    table_oid regclass NOT NULL,
    digest    text NOT NULL,
    PRIMARY KEY (slot, table_oid, digest)
);
COMMENT ON TABLE outbox_tailer.published_row IS 'The existing rows that an unfinished `init` has published, and that its next run omits.';

CREATE TABLE outbox_tailer.sending_row (
    slot      text NOT NULL,
    batch     text NOT NULL,
    number    bigint NOT NULL,
    table_oid regclass NOT NULL,
    digest    text NOT NULL,
    PRIMARY KEY (slot, batch, number)
);
COMMENT ON TABLE outbox_tailer.sending_row IS 'The existing rows that `init` has sent in a Kafka transaction whose outcome is not recorded yet.';

------------------------------------------------------------------------------------------------------------------------
-- Events that Kafka lacks, or might lack

CREATE TABLE outbox_tailer.skip (
    id              bigint PRIMARY KEY REFERENCES outbox_tailer.audit,
    slot            text NOT NULL,
    table_name      text NOT NULL,
    event_id        text NOT NULL,
    key             text,
    commit_lsn      pg_lsn,
    ordinal         bigint NOT NULL,
    covers_all_rows boolean NOT NULL,
    undone_at       timestamptz,
    released_at     timestamptz
);
CREATE INDEX skip_slot ON outbox_tailer.skip (slot);
COMMENT ON TABLE outbox_tailer.skip IS 'The events that an operator has decided not to publish.';

CREATE TABLE outbox_tailer.not_streamed (
    slot          text NOT NULL CHECK (slot NOT LIKE '%/%'),
    table_oid     regclass NOT NULL,
    event_id      text NOT NULL,
    event_key     text NOT NULL DEFAULT '',
    content       bigint NOT NULL DEFAULT 0,
    dated_xid     bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly boolean NOT NULL DEFAULT true,
    written_by    xid8 DEFAULT pg_current_xact_id(),
    written_to    oid NOT NULL DEFAULT 'outbox_tailer.not_streamed'::regclass,
    PRIMARY KEY (slot, table_oid, event_id, event_key, content)
);
COMMENT ON TABLE outbox_tailer.not_streamed IS 'The rows that a slot never streams, such as those that existed when it was created.';

CREATE TABLE outbox_tailer.set_aside (
    id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot            text CHECK (slot NOT LIKE '%/%'),
    table_oid       regclass NOT NULL,
    event_id        text NOT NULL,
    key             bytea,
    commit_lsn      pg_lsn NOT NULL,
    ordinal         bigint NOT NULL,
    committed_at    timestamptz NOT NULL,
    way             text NOT NULL CHECK (way IN ('parked', 'dead_letter', 'refused')),
    why             text,
    bytes           bigint NOT NULL,
    relation        bytea,
    message         bytea,
    has_copy        boolean NOT NULL GENERATED ALWAYS AS (message IS NOT NULL) STORED,
    wanted          text CHECK (wanted IN ('retry', 'give_up')),
    set_aside_at    timestamptz NOT NULL DEFAULT now(),
    staged_for      text CHECK ((staged_for IS NULL) <> (slot IS NULL)),
    staged_epoch    bigint,
    staged_recovery timestamptz,
    dated_xid       bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly   boolean NOT NULL DEFAULT true,
    written_by      xid8 DEFAULT pg_current_xact_id(),
    written_to      oid NOT NULL DEFAULT 'outbox_tailer.set_aside'::regclass,
    CONSTRAINT set_aside_staged_by_check CHECK (num_nonnulls(slot, staged_epoch, staged_recovery) = 1)
);
CREATE INDEX set_aside_slot ON outbox_tailer.set_aside (slot, way, id);
CREATE INDEX set_aside_staged ON outbox_tailer.set_aside (staged_for) WHERE staged_for IS NOT NULL;
COMMENT ON TABLE outbox_tailer.set_aside IS 'Parked events and dead letters, with a copy of the row unless the dead letter has all of it.';

CREATE TABLE outbox_tailer.blocked_event (
    slot       text PRIMARY KEY,
    table_name text NOT NULL,
    event_id   text NOT NULL,
    key        text,
    commit_lsn pg_lsn NOT NULL,
    ordinal    bigint NOT NULL,
    bytes      bigint
);
COMMENT ON TABLE outbox_tailer.blocked_event IS 'The oldest event that Kafka does not accept, so that `skip` can name it although the worker has not halted.';

CREATE TABLE outbox_tailer.lost_topic (
    slot          text NOT NULL,
    topic         text NOT NULL,
    dated_xid     bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly boolean NOT NULL DEFAULT true,
    written_by    xid8 DEFAULT pg_current_xact_id(),
    written_to    oid NOT NULL DEFAULT 'outbox_tailer.lost_topic'::regclass,
    PRIMARY KEY (slot, topic)
);
COMMENT ON TABLE outbox_tailer.lost_topic IS 'The topics that have lost records. `prune` keeps the rows of their tables until an operator accepts the loss.';

-- Other commands have their count in their audit record, or in table backfill.
CREATE TABLE outbox_tailer.expired_events (
    slot      text NOT NULL,
    publisher text NOT NULL CHECK (publisher IN ('worker', 'cutover')),
    events    bigint NOT NULL,
    PRIMARY KEY (slot, publisher)
);
COMMENT ON TABLE outbox_tailer.expired_events IS 'The number of events that were published with a timestamp past the retention of their topic.';

------------------------------------------------------------------------------------------------------------------------
-- Verification

CREATE TABLE outbox_tailer.verification (
    slot               text PRIMARY KEY CHECK (slot NOT LIKE '%/%'),
    system_identifier  text NOT NULL DEFAULT '',
    timeline           bigint NOT NULL DEFAULT 0,
    verified_tables    jsonb NOT NULL DEFAULT '[]',
    verified_before    bigint NOT NULL DEFAULT 0,
    offsets            jsonb NOT NULL DEFAULT '{}',
    started_at         timestamptz,
    finished_at        timestamptz,
    compared_events    bigint NOT NULL DEFAULT 0,
    last_pass_events   bigint NOT NULL DEFAULT 0,
    nothing_to_compare boolean NOT NULL DEFAULT false,
    unverified_events  jsonb NOT NULL DEFAULT '{}',
    failure            text,
    written_by         xid8 DEFAULT pg_current_xact_id(),
    written_to         oid NOT NULL DEFAULT 'outbox_tailer.verification'::regclass
);
COMMENT ON TABLE outbox_tailer.verification IS 'For each slot, how far verification passes have compared the rows with Kafka.';

CREATE TABLE outbox_tailer.unverified (
    slot          text NOT NULL CHECK (slot NOT LIKE '%/%'),
    table_oid     regclass NOT NULL,
    event_id      text NOT NULL,
    key           text NOT NULL,
    id_hash       bigint GENERATED ALWAYS AS (hashtextextended(event_id, 0)) STORED,
    key_hash      bigint GENERATED ALWAYS AS (hashtextextended(key, 0)) STORED,
    verdict       text NOT NULL CHECK (verdict IN ('missing', 'different', 'out_of_order', 'cannot_tell', 'accounted_for', 'due', 'not_found')),
    reason        text,
    found_at      timestamptz NOT NULL DEFAULT now(),
    id            bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    dated_xid     bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    dated_exactly boolean NOT NULL DEFAULT true,
    written_by    xid8 DEFAULT pg_current_xact_id(),
    written_to    oid NOT NULL DEFAULT 'outbox_tailer.unverified'::regclass,
    UNIQUE (slot, table_oid, id_hash, key_hash)
);
CREATE INDEX unverified_verdict ON outbox_tailer.unverified (slot, verdict);
COMMENT ON TABLE outbox_tailer.unverified IS 'The rows whose record a verification pass has not found. `prune` keeps them.';

CREATE TABLE outbox_tailer.incomparable (
    slot          text NOT NULL REFERENCES outbox_tailer.verification ON DELETE CASCADE,
    table_oid     oid NOT NULL,
    first_xid     bigint NOT NULL,
    end_xid       bigint NOT NULL,
    after_release bigint NOT NULL,
    PRIMARY KEY (slot, table_oid, first_xid, end_xid, after_release)
);
COMMENT ON TABLE outbox_tailer.incomparable IS 'The rows that can no longer be compared with Kafka, as ranges of transactions. `prune` keeps them.';

CREATE TABLE outbox_tailer.destination_start (
    slot             text NOT NULL,
    setting_hash     text NOT NULL,
    published_before bigint NOT NULL,
    started_at_xid   bigint NOT NULL,
    PRIMARY KEY (slot, setting_hash)
);
COMMENT ON TABLE outbox_tailer.destination_start IS 'When a worker first used a topic or a format, so that verification does not look there for older rows.';

CREATE TABLE outbox_tailer.mapping (
    slot                     text NOT NULL,
    table_name               text NOT NULL,
    system_identifier        text NOT NULL,
    id_table                 oid NOT NULL,
    id_column                text NOT NULL,
    id_is_member             boolean NOT NULL,
    id_attnum                smallint NOT NULL,
    id_kind                  text NOT NULL CHECK (id_kind IN ('number', 'uuid', 'other')),
    id_before                bigint,
    value_hash               text NOT NULL,
    value_before             bigint,
    headers_hash             text NOT NULL,
    headers_before           bigint,
    dead_letter_topic        text,
    dead_letter_topic_before bigint,
    PRIMARY KEY (slot, table_name)
);
COMMENT ON TABLE outbox_tailer.mapping IS 'The settings with which the last worker has built the records of each table, and when they changed.';

CREATE TABLE outbox_tailer.row_ages (
    slot          text PRIMARY KEY,
    epoch         bigint NOT NULL,
    since_xid     bigint,
    updaters      int8multirange NOT NULL,
    session_xids  bigint[] NOT NULL,
    session_times timestamptz[] NOT NULL CHECK (cardinality(session_times) = cardinality(session_xids))
);
COMMENT ON TABLE outbox_tailer.row_ages IS 'What the stream has shown about the age of rows, so that a lost record is not mistaken for an expired one.';

------------------------------------------------------------------------------------------------------------------------
-- Pruning and recovery

CREATE TABLE outbox_tailer.watermark (
    slot       text NOT NULL CHECK (slot NOT LIKE '%/%'),
    lsn        pg_lsn NOT NULL,
    snapshot   pg_snapshot NOT NULL,
    taken_at   timestamptz NOT NULL DEFAULT now(),
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid NOT NULL DEFAULT 'outbox_tailer.watermark'::regclass,
    PRIMARY KEY (slot, lsn)
);
COMMENT ON TABLE outbox_tailer.watermark IS 'Snapshots, each with the end of the WAL just after it. They prove that the stream has passed a row.';

CREATE TABLE outbox_tailer.pruning (
    slot        text PRIMARY KEY,
    has_deleted boolean NOT NULL DEFAULT false,
    kept        jsonb NOT NULL DEFAULT '{}',
    failure     text
);
COMMENT ON TABLE outbox_tailer.pruning IS 'The result of the last attempt of the worker to prune.';

CREATE TABLE outbox_tailer.pruned_rows (
    table_oid     oid NOT NULL,
    slot          text NOT NULL,
    rows          bigint NOT NULL,
    last_batch_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (table_oid, slot)
);
COMMENT ON TABLE outbox_tailer.pruned_rows IS 'The number of rows that pruning has tried to delete. Those deletes stop no recovery.';

CREATE TABLE outbox_tailer.delete_count (
    slot        text NOT NULL,
    is_first    boolean NOT NULL,
    lsn         pg_lsn NOT NULL,
    period      text NOT NULL,
    unexplained bigint NOT NULL,
    is_settled  boolean NOT NULL,
    PRIMARY KEY (slot, is_first, lsn)
);
COMMENT ON TABLE outbox_tailer.delete_count IS 'The deletes from the outbox tables that PostgreSQL had counted at an LSN. A recovery considers only later ones.';

CREATE TABLE outbox_tailer.catalog_writer (
    slot       text NOT NULL,
    xid        bigint NOT NULL,
    written_by xid8 DEFAULT pg_current_xact_id(),
    written_to oid NOT NULL DEFAULT 'outbox_tailer.catalog_writer'::regclass,
    PRIMARY KEY (slot, xid)
);
COMMENT ON TABLE outbox_tailer.catalog_writer IS 'The transactions that have defined or altered the outbox tables. The system catalogs have only 32 of their bits.';

------------------------------------------------------------------------------------------------------------------------

FOR dating IN
    SELECT attrelid::regclass AS relation, attname, comment
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid JOIN (VALUES
        ('dated_xid', 'The transaction in which this happened. Outbox rows are older or newer than it.'),
        ('dated_exactly', 'False if that transaction is unknown, and dated_xid is only an upper bound.'),
        ('written_by', 'The transaction that wrote this row. If xmin is another, the row is a copy, as from a dump.'),
        ('written_to', 'The OID that this table had then. If it has another, the row is a copy.')
    ) comments (attname, comment) USING (attname)
    WHERE relnamespace = 'outbox_tailer'::regnamespace AND relkind = 'r'
LOOP
    EXECUTE format('COMMENT ON COLUMN %s.%I IS %L', dating.relation, dating.attname, dating.comment);
END LOOP;

INSERT INTO outbox_tailer.schema_version (version) VALUES (5);

END
$schema$;
