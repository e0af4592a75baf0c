-- The state of continuous verification. `init` creates it only if `[verify]` is configured. Older releases, which would
-- prune unverified rows, refuse a database that has it.

-- One row for each slot whose events are verified. While the row exists, `prune` deletes only verified rows.
CREATE TABLE IF NOT EXISTS outbox_tailer.verification (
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
-- It holds no event data, and the roles of other slots must see whether it restricts their pruning. They still need USAGE
-- on the schema.
GRANT SELECT ON outbox_tailer.verification TO PUBLIC;

-- The rows that a pass has passed without finding their record. `prune` keeps them.
CREATE TABLE IF NOT EXISTS outbox_tailer.unverified (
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
CREATE INDEX IF NOT EXISTS unverified_verdict ON outbox_tailer.unverified (slot, verdict);

INSERT INTO outbox_tailer.schema_version (version) VALUES (4) ON CONFLICT DO NOTHING;
