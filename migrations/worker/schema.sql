-- Creates schema outbox_tailer, or adds what an earlier release left out. `outbox-tailer init` runs this file, and so
-- can psql. It is one statement, and can be repeated.
--
-- It updates no row, because a row's xmin dates it. It only adds, so a running worker keeps streaming.

DO $schema$
DECLARE
    caller text := current_setting('role');
    worker text;
BEGIN

-- CREATE SCHEMA IF NOT EXISTS would need the CREATE privilege on the database even if the schema exists.
IF to_regnamespace('outbox_tailer') IS NULL THEN
    CREATE SCHEMA outbox_tailer;
END IF;

-- New tables belong to the owner of the others, even if a superuser adds them.
PERFORM set_config('role', pg_get_userbyid(relowner), true) FROM pg_class
WHERE oid = to_regclass('outbox_tailer.position')
  AND pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relowner, relnamespace, 'CREATE');

-- A worker refuses a higher version than it knows.
CREATE TABLE IF NOT EXISTS outbox_tailer.schema_version (
    version    integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

-- The files that were applied.
CREATE TABLE IF NOT EXISTS outbox_tailer.migration (
    version    integer PRIMARY KEY,
    name       varchar(255),
    applied_on varchar(255),
    checksum   varchar(255)
);

-- One row for each slot: the recovery position. It moves only by compare-and-swap on (epoch, confirmed_lsn).
CREATE TABLE IF NOT EXISTS outbox_tailer.position (
    slot              text PRIMARY KEY,
    system_identifier text NOT NULL,
    timeline          bigint NOT NULL,
    database          text NOT NULL,
    publication       text NOT NULL,
    -- The publication and its tables as they were accepted, with OIDs and xmins.
    descriptor        jsonb NOT NULL,
    -- Kafka has acknowledged every event up to this LSN.
    confirmed_lsn     pg_lsn NOT NULL,
    -- The time of the last commit up to confirmed_lsn.
    committed_at      timestamptz,
    -- Grows whenever a worker takes the slot, or a command changes the row.
    epoch             bigint NOT NULL DEFAULT 0,
    instance          text,
    kafka_cluster     text,
    -- For each topic, the partition count that the partitioner uses.
    partitions        jsonb NOT NULL DEFAULT '{}',
    -- Why the worker has halted, or NULL.
    refusal           jsonb,
    updated_at        timestamptz NOT NULL DEFAULT now()
);

-- Who ran which command. The worker reads the skips and the resets of the position.
IF to_regclass('outbox_tailer.audit') IS NULL THEN
    CREATE TABLE outbox_tailer.audit (
        id     bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        at     timestamptz NOT NULL DEFAULT now(),
        slot   text NOT NULL,
        action text NOT NULL,
        actor  text NOT NULL DEFAULT session_user,
        detail jsonb NOT NULL DEFAULT '{}'
    );
    CREATE INDEX audit_slot_action ON outbox_tailer.audit (slot, action);
END IF;

-- Rows that the slot never streams, such as those that existed when it was created.
CREATE TABLE IF NOT EXISTS outbox_tailer.not_streamed (
    slot      text NOT NULL,
    -- A dump stores a regclass by name, so a restored row has the table's new OID.
    table_oid regclass NOT NULL,
    event_id  text NOT NULL,
    -- The key's column, '=' and the start of the key. Empty if any key matches.
    event_key text NOT NULL DEFAULT '',
    -- A hash of the key, the topic's columns and the payload, which recognizes the row after an update. 0 if unknown.
    content   bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (slot, table_oid, event_id, event_key, content)
);
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'outbox_tailer.not_streamed'::regclass AND attname = 'content') THEN
    -- A constant default does not rewrite the table.
    ALTER TABLE outbox_tailer.not_streamed
        ADD COLUMN event_key text NOT NULL DEFAULT '',
        ADD COLUMN content bigint NOT NULL DEFAULT 0,
        DROP CONSTRAINT not_streamed_pkey,
        ADD PRIMARY KEY (slot, table_oid, event_id, event_key, content);
END IF;

-- Snapshots, each with the end of the WAL just after it. They prove that the stream has passed a row.
CREATE TABLE IF NOT EXISTS outbox_tailer.watermark (
    slot     text NOT NULL,
    lsn      pg_lsn NOT NULL,
    snapshot pg_snapshot NOT NULL,
    taken_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (slot, lsn)
);

-- Whether the pollers or the worker deliver the rows of a table. Only the worker delivers those of an unlisted table.
CREATE TABLE IF NOT EXISTS outbox_tailer.ownership (
    table_oid   regclass PRIMARY KEY,
    slot        text NOT NULL,
    -- The column that marks each row's publisher.
    column_name text NOT NULL,
    -- The cutover LSN, after which no row of the pollers was committed. NULL until the cutover trigger exists.
    fence_lsn   pg_lsn,
    -- draining: the pollers finish; ours; returning: the worker finishes; returned: the pollers deliver again.
    phase       text NOT NULL
);

-- Parked events and dead letters.
IF to_regclass('outbox_tailer.set_aside') IS NULL THEN
    CREATE TABLE outbox_tailer.set_aside (
        -- The order in which they are delivered.
        id           bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        slot         text NOT NULL,
        table_oid    regclass NOT NULL,
        event_id     text NOT NULL,
        -- The text of the key's column, in UTF-8.
        key          bytea,
        -- The commit record, and the event's number within its transaction.
        commit_lsn   pg_lsn NOT NULL,
        ordinal      bigint NOT NULL,
        committed_at timestamptz NOT NULL,
        -- parked; dead_letter; or refused: the broker has rejected it, and the stream has not reached it again.
        way          text NOT NULL,
        -- NULL if it waits behind an earlier event of its key.
        why          text,
        -- The size of its row.
        bytes        bigint NOT NULL,
        -- pgoutput's Relation and Insert. NULL if the dead letter has the whole row.
        relation     bytea,
        message      bytea,
        -- An operator's request, until the worker has carried it out: retry or give_up.
        wanted       text,
        set_aside_at timestamptz NOT NULL DEFAULT now()
    );
    CREATE INDEX set_aside_slot ON outbox_tailer.set_aside (slot, way, id);

    -- It holds payloads, so only the roles that may move a position get it. Others need it only once it has rows.
    FOR worker IN
        SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
        FROM pg_class c
        LEFT JOIN pg_attribute lsn ON lsn.attrelid = c.oid AND lsn.attname = 'confirmed_lsn'
        CROSS JOIN aclexplode(coalesce(c.relacl, acldefault('r', c.relowner)) || lsn.attacl) a
        WHERE c.oid = 'outbox_tailer.position'::regclass AND a.privilege_type = 'UPDATE'
    LOOP
        EXECUTE 'GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_tailer.set_aside TO ' || worker;
    END LOOP;
END IF;

-- One row for each slot whose events are verified.
IF to_regclass('outbox_tailer.verification') IS NULL THEN
    CREATE TABLE outbox_tailer.verification (
        slot               text PRIMARY KEY,
        -- The server of the last pass. Transaction ids mean nothing on a server with another system identifier.
        system_identifier  text NOT NULL DEFAULT '',
        timeline           bigint NOT NULL DEFAULT 0,
        -- Every row of these tables with a smaller transaction id is in Kafka, is accounted for, or is listed in `unverified`.
        -- Each table has its OID, and the name of the column by which `unverified` lists its rows.
        tables             jsonb NOT NULL DEFAULT '[]',
        verified_before    bigint NOT NULL DEFAULT 0,
        -- For each topic, the offsets before which no later row can have its record.
        offsets            jsonb NOT NULL DEFAULT '{}',
        -- When the last complete pass started and finished.
        started_at         timestamptz,
        finished_at        timestamptz,
        compared_events    bigint NOT NULL DEFAULT 0,
        last_pass_events   bigint NOT NULL DEFAULT 0,
        -- Events were published, but their rows were deleted before a pass could read them.
        nothing_to_compare boolean NOT NULL DEFAULT false,
        -- The number of rows in `unverified` that need an operator, by verdict.
        unverified_events  jsonb NOT NULL DEFAULT '{}',
        -- Why the current pass has failed or is waiting.
        failure            text
    );
    -- It holds no event data, and the roles of other slots must see whether it restricts their pruning. They still need
    -- USAGE on the schema.
    GRANT SELECT ON outbox_tailer.verification TO PUBLIC;
END IF;

-- The rows whose record a pass has not found. `prune` keeps them.
IF to_regclass('outbox_tailer.unverified') IS NULL THEN
    CREATE TABLE outbox_tailer.unverified (
        slot      text NOT NULL,
        table_oid regclass NOT NULL,
        event_id  text NOT NULL,
        key       text NOT NULL,
        -- An id or a key can be too long for an index.
        id_hash   bigint GENERATED ALWAYS AS (hashtextextended(event_id, 0)) STORED,
        key_hash  bigint GENERATED ALWAYS AS (hashtextextended(key, 0)) STORED,
        -- As `verify` names them. `accounted_for`: parked or not streamed, and verified once it is published. `due`: that is now.
        verdict   text NOT NULL,
        reason    text,
        found_at  timestamptz NOT NULL DEFAULT now(),
        id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        UNIQUE (slot, table_oid, id_hash, key_hash)
    );
    CREATE INDEX unverified_verdict ON outbox_tailer.unverified (slot, verdict);
END IF;
-- Every role that prunes must see which rows to keep. These columns hold no event data.
IF NOT has_any_column_privilege('public', 'outbox_tailer.unverified', 'SELECT') THEN
    GRANT SELECT (slot, table_oid, id_hash, key_hash, verdict) ON outbox_tailer.unverified TO PUBLIC;
END IF;

INSERT INTO outbox_tailer.schema_version (version) VALUES (4) ON CONFLICT DO NOTHING;
INSERT INTO outbox_tailer.migration VALUES (4, 'schema', now()) ON CONFLICT DO NOTHING;

PERFORM set_config('role', caller, true);

END
$schema$;
