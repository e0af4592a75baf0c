-- Converts schema outbox_tailer from version 2, 3 or 4 to version 5. It is one statement, in which the command init puts
-- the file 005.sql in the place that names it. The later files follow it in order. Like 005.sql, it must not change.
--
-- It copies the tables to temporary ones, replaces them, and fills the new ones. Table position stays, because its
-- row's xmin and that of its primary key show whether the server has had a failover or a restore.

DO $upgrade$
DECLARE
    cycle constant bigint := 4294967296;
    next_xid bigint;
    owner regrole;
    item record;
BEGIN

SET LOCAL client_min_messages = warning;

-- Setup commands, recoveries, pruning and backfills act on what they have read earlier.
PERFORM pg_advisory_xact_lock(hashtextextended('outbox-tailer init', 0));
PERFORM pg_advisory_xact_lock(hashtextextended('outbox-tailer prune', 0));
LOCK TABLE outbox_tailer.position, outbox_tailer.schema_version;
IF (SELECT max(version) FROM outbox_tailer.schema_version) >= 5 THEN
    RETURN;
END IF;
SELECT relowner INTO owner FROM pg_class WHERE oid = 'outbox_tailer.position'::regclass;

-- An earlier worker reads the version only when it connects. It names this column when it moves the position, so that
-- fails from now on. Likewise, its verification passes name a column that the new table lacks.
ALTER TABLE outbox_tailer.position RENAME committed_at TO last_commit_at;

------------------------------------------------------------------------------------------------------------------------
-- Copy the old tables. Earlier releases created only those that their configuration needed.

CREATE TEMPORARY TABLE old_relation ON COMMIT DROP AS
SELECT oid, relname, relkind, relacl FROM pg_class
WHERE relnamespace = 'outbox_tailer'::regnamespace AND relname IN (
    'position', 'ownership', 'audit', 'not_streamed', 'watermark', 'set_aside', 'verification', 'unverified', 'migration', 'audit_id_seq',
    'set_aside_id_seq', 'unverified_id_seq');

-- `columns` is empty for a privilege on the whole table.
CREATE TEMPORARY TABLE old_privilege ON COMMIT DROP AS
SELECT relname, columns, privilege_type, is_grantable, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
FROM old_relation r, LATERAL (
    SELECT '', relacl UNION ALL SELECT attname::text, attacl FROM pg_attribute WHERE attrelid = r.oid AND NOT attisdropped
) acls (columns, acl), aclexplode(acl)
-- The readers get these instead.
WHERE grantee <> owner AND NOT (grantee = 0 AND privilege_type = 'SELECT' AND (relname = 'verification' OR relname = 'unverified' AND columns <> ''));

CREATE TEMPORARY TABLE old_watermark_key ON COMMIT DROP AS
SELECT max(xmin::text::bigint) AS key_xmin FROM pg_constraint WHERE conrelid = 'outbox_tailer.watermark'::regclass AND contype = 'p';

-- An id is never used twice, because Kafka can have it.
CREATE TEMPORARY TABLE old_sequence (name name, last_value bigint) ON COMMIT DROP;
FOR item IN SELECT * FROM old_relation WHERE relname <> 'position' ORDER BY relkind DESC LOOP
    IF item.relkind = 'S' THEN
        EXECUTE format('INSERT INTO old_sequence SELECT %L, last_value FROM outbox_tailer.%1$I WHERE is_called', item.relname);
    ELSE
        EXECUTE format('LOCK TABLE outbox_tailer.%I', item.relname);
        EXECUTE format(
            'CREATE TEMPORARY TABLE %I ON COMMIT DROP AS SELECT *, xmin::text::bigint AS row_xmin, tableoid AS row_table FROM outbox_tailer.%I',
            'old_' || item.relname, item.relname);
    END IF;
END LOOP;
FOR item IN SELECT * FROM old_relation WHERE relname <> 'position' AND relkind = 'r' LOOP
    EXECUTE format('DROP TABLE outbox_tailer.%I', item.relname);
END LOOP;

\ir 005.sql

IF NOT EXISTS (SELECT FROM outbox_tailer.schema_version WHERE version = 5 AND xmin = pg_current_xact_id()::xid) THEN
    RAISE 'this statement must not run in a subtransaction, because its rows would count as copies'
    USING HINT = 'Use no savepoint. In psql, turn ON_ERROR_ROLLBACK off.';
END IF;

------------------------------------------------------------------------------------------------------------------------
-- Date the old rows. The 32 bits of an xmin repeat, so each kind of row needs other evidence for the rest.

next_xid := pg_current_xact_id()::text::bigint + 1;
next_xid := greatest(next_xid, pg_snapshot_xmax(pg_current_snapshot())::text::bigint);

-- The newest transaction before another one that has these bits.
CREATE FUNCTION pg_temp.newest(bits bigint, before bigint) RETURNS bigint LANGUAGE sql IMMUTABLE
AS 'SELECT before - 1 - ((before - 1 - bits) & 4294967295)';

-- Other values were stored in table watermark, with SLOT/KIND/NAME/VALUE in column slot.
CREATE TEMPORARY TABLE old_note ON COMMIT DROP AS
SELECT part[1] AS slot, part[2] AS kind, part[3] AS name, array_to_string(part[4:], '/') AS value, lsn, row_xmin
FROM old_watermark, string_to_array(slot, '/') part WHERE slot LIKE '%/%';

-- A copy has another xmin than its value says.
INSERT INTO outbox_tailer.catalog_writer (slot, xid)
SELECT DISTINCT slot, split_part(value, '/', 1)::bigint FROM old_note WHERE kind = 'catalog' AND split_part(value, '/', 2) = row_xmin::text;

-- No original is older than its own snapshot. Since 81a38d31, a note names its writer. Before that, only the primary
-- key shows a dump, because pg_dump adds that soon after the rows.
INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at, written_by)
SELECT w.slot, w.lsn, snapshot, taken_at, CASE WHEN written >= pg_snapshot_xmax(snapshot)::text::bigint AND coalesce(
           (SELECT bool_or(n.value = w.row_xmin::text) FROM old_note n
            WHERE n.slot = w.slot AND kind = 'origin' AND name = (extract(epoch FROM taken_at) * 1000000)::bigint::text),
           (key_xmin - row_xmin) & (cycle - 1) > 16777216)
       THEN pg_current_xact_id() END
FROM old_watermark w, pg_temp.newest(row_xmin, next_xid) written, old_watermark_key
WHERE w.slot NOT LIKE '%/%';

-- For the time after each watermark: the next transaction id at an earlier time, and that at a later one.
CREATE TEMPORARY TABLE period ON COMMIT DROP AS
WITH moment AS (
    SELECT *, row_number() OVER by_xid AS number, lead(next, 1, next_xid) OVER by_xid AS later, lead(at, 1, now()) OVER by_xid AS later_at
    FROM (SELECT 0, timestamptz '-infinity'
          UNION ALL SELECT pg_snapshot_xmax(snapshot)::text::bigint, taken_at FROM outbox_tailer.watermark WHERE written_by IS NOT NULL) m (next, at)
    WINDOW by_xid AS (ORDER BY next, at))
SELECT since, next AS earlier, later, later_at
FROM (SELECT DISTINCT at, max(number) OVER (ORDER BY at) FROM moment) last_earlier (since, number) JOIN moment USING (number);
CREATE INDEX ON period (since);
ANALYZE period;

-- The newest transaction that can have written a row whose first version has this time, and whether no earlier one can.
-- No server is assumed to use 2^31 transaction ids in a day.
CREATE FUNCTION pg_temp.by_time(bits bigint, at timestamptz, next_xid bigint) RETURNS TABLE (xid bigint, is_exact boolean) LANGUAGE sql STABLE
AS 'SELECT pg_temp.newest(bits, before), before - earlier <= 4294967296 OR later_at - at <= interval ''1 day''
    FROM (SELECT * FROM pg_temp.period WHERE since < at ORDER BY since DESC LIMIT 1) p, least(next_xid + 16777216, later + 2147483648) before';

-- Since 1b62d7af, an audit record names its writer and its table. Seals and destinations did so earlier.
CREATE TEMPORARY TABLE audit_date ON COMMIT DROP AS
SELECT a.id, coalesce(named, t.xid) AS xid, named IS NOT NULL OR t.is_exact AS is_exact,
       CASE action
           WHEN 'seal' THEN ((detail->>'xid')::bigint % cycle = row_xmin AND (detail->>'table')::oid = row_table) IS NOT TRUE
           WHEN 'destinations' THEN ((detail->>'xid')::bigint % cycle = row_xmin) IS NOT TRUE
           -- One transaction copies records of different times, which otherwise happens only to skips.
           ELSE named IS NULL AND (
               (detail->'writer'->>'table')::oid <> row_table
               OR min(at) FILTER (WHERE action <> 'skip') OVER same_writer <> at
               OR max(at) FILTER (WHERE action <> 'skip') OVER same_writer <> at) IS TRUE
       END AS is_copy
FROM old_audit a, pg_temp.by_time(row_xmin, at, next_xid) t, LATERAL (
    SELECT CASE WHEN (writer->>'xid')::bigint % cycle = row_xmin AND coalesce((writer->>'table')::oid = row_table, action = 'destinations')
                THEN (writer->>'xid')::bigint END
    FROM coalesce(detail->'writer', CASE WHEN action IN ('seal', 'destinations') THEN detail END) writer) n (named)
WINDOW same_writer AS (PARTITION BY slot, row_xmin);

------------------------------------------------------------------------------------------------------------------------
-- Fill the new tables

-- A copied skip covers the rows that were copied before it. Any other copy dates nothing.
INSERT INTO outbox_tailer.audit (id, at, slot, action, actor, detail, dated_xid, dated_exactly) OVERRIDING SYSTEM VALUE
SELECT id, at, slot, action, actor,
       detail - 'writer' - CASE action
           WHEN 'seal' THEN '{xid, table}'
           WHEN 'destinations' THEN '{xid}'
           WHEN 'backfill' THEN '{table, key, keyless, boundary, destination, published, expired_events, done}'
           ELSE '{}'::text[] END,
       xid, is_exact AND (action = 'skip' OR NOT is_copy)
FROM old_audit JOIN audit_date USING (id) WHERE slot NOT LIKE '%/%';

INSERT INTO outbox_tailer.skip
SELECT id, slot, coalesce(detail->>'table', ''), detail->>'event_id', detail->>'key', nullif(detail->>'commit_lsn', '0/0')::pg_lsn,
       coalesce((detail->>'ordinal')::bigint, 0), detail->>'reason' IS NOT DISTINCT FROM 'recover --skip', (detail->>'undone')::timestamptz
FROM old_audit WHERE action = 'skip' AND detail->>'event_id' IS NOT NULL;

INSERT INTO outbox_tailer.backfill
SELECT id, slot, detail->>'table', detail->>'key', coalesce((detail->>'keyless')::boolean, false), (detail->>'boundary')::pg_lsn,
       coalesce(nullif(detail->'destination', 'null'), '{}'), coalesce((detail->>'published')::bigint, 0),
       coalesce((detail->>'expired_events')::bigint, 0), coalesce((detail->>'done')::boolean, false), xid, is_exact
FROM old_audit JOIN audit_date USING (id) WHERE action = 'backfill';

INSERT INTO outbox_tailer.ownership
SELECT table_oid, slot, column_name, fence_lsn, phase,
       (SELECT detail->'consumers_caught_up' = 'true' FROM old_audit a WHERE a.slot = o.slot AND action = 'cutover' ORDER BY id DESC LIMIT 1) IS TRUE
FROM old_ownership o;

-- An entry was written by the command whose audit record has the nearest xmin, or shortly before or after it.
ALTER TABLE old_not_streamed ADD IF NOT EXISTS event_key text DEFAULT '', ADD IF NOT EXISTS content bigint DEFAULT 0;
INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id, event_key, content, dated_xid, dated_exactly)
WITH writer AS MATERIALIZED (
    SELECT slot, row_xmin, coalesce(command.xid, pg_temp.newest(row_xmin, next_xid)) AS xid, coalesce(is_exact, true) AS is_exact
    FROM (SELECT DISTINCT slot, row_xmin FROM old_not_streamed WHERE slot NOT LIKE '%/%') n LEFT JOIN LATERAL (
        SELECT xid + distance AS xid, is_exact
        FROM old_audit a JOIN audit_date USING (id), LATERAL (SELECT ((n.row_xmin - xid + cycle / 2) & (cycle - 1)) - cycle / 2) d (distance)
        WHERE a.slot = n.slot AND action NOT IN ('prune', 'backfill', 'skip', 'publish-existing')
        ORDER BY abs(distance) LIMIT 1) command ON true)
SELECT slot, table_oid, event_id, event_key, content, xid, is_exact FROM old_not_streamed JOIN writer USING (slot, row_xmin)
ORDER BY 1, 2, 3;

INSERT INTO outbox_tailer.published_row
SELECT split_part(slot, '/', 1), table_oid, event_id FROM old_not_streamed WHERE slot LIKE '%/published';

INSERT INTO outbox_tailer.sending_row
SELECT split_part(slot, '/', 1), part[1], part[2]::bigint, table_oid, part[3]
FROM old_not_streamed, string_to_array(event_id, ':') part WHERE slot LIKE '%/sending';

-- Staged rows are left out. The position has not passed their events, so the next worker or recovery stages them again.
IF to_regclass('pg_temp.old_set_aside') IS NOT NULL THEN
    INSERT INTO outbox_tailer.set_aside (id, slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message,
                                         wanted, set_aside_at, dated_xid, dated_exactly) OVERRIDING SYSTEM VALUE
    SELECT id, slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message, wanted, set_aside_at,
           -- Each retry has renewed the xmin of a parked event.
           CASE way WHEN 'parked' THEN pg_temp.newest(row_xmin, next_xid) ELSE t.xid END, way = 'parked' OR t.is_exact
    FROM old_set_aside, pg_temp.by_time(row_xmin, set_aside_at, next_xid) t WHERE slot NOT LIKE '%/%';
END IF;

IF to_regclass('pg_temp.old_verification') IS NOT NULL THEN
    -- Passes without verify.interval had the name SLOT/implicit, and could go over a row without listing it. A table
    -- without its heaps counts as not compared.
    CREATE TEMPORARY TABLE old_cursor ON COMMIT DROP AS
    SELECT DISTINCT ON (name) *, CASE WHEN bool_or(slot <> name) OVER (PARTITION BY name) THEN '{heaps}' ELSE '{}'::text[] END AS untrusted
    FROM old_verification, split_part(slot, '/', 1) name ORDER BY name, slot <> name;

    INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict, reason, found_at, id, dated_xid) OVERRIDING SYSTEM VALUE
    SELECT name, table_oid, event_id, key, verdict, reason, found_at, id, pg_temp.newest(row_xmin, next_xid)
    FROM old_unverified, split_part(slot, '/', 1) name ORDER BY slot <> name, id ON CONFLICT DO NOTHING;

    -- A copy has no system identifier. Before 81a38d31, only a writer that is older than the cursor shows one.
    INSERT INTO outbox_tailer.verification
    SELECT name,
           CASE WHEN coalesce(tables->0->>'written_by' = row_xmin::text, pg_temp.newest(row_xmin, next_xid) >= verified_before)
                THEN system_identifier ELSE '' END,
           timeline,
           (SELECT coalesce(jsonb_agg(t - 'written_by' - 'incomparable' - untrusted ORDER BY place), '[]')
            FROM jsonb_array_elements(tables) WITH ORDINALITY e (t, place)),
           verified_before, offsets, started_at, finished_at, compared_events, last_pass_events, nothing_to_compare,
           (SELECT coalesce(jsonb_object_agg(verdict, count), '{}') FROM (
                SELECT verdict, count(*) FROM outbox_tailer.unverified u
                WHERE u.slot = name AND verdict IN ('missing', 'different', 'out_of_order', 'cannot_tell') GROUP BY 1) counts),
           failure
    FROM old_cursor;

    INSERT INTO outbox_tailer.incomparable
    SELECT DISTINCT name, (t->>'oid')::oid, (xids->>'start')::bigint, (xids->>'end')::bigint, (t->'incomparable'->>'after_release')::bigint
    FROM old_cursor, jsonb_array_elements(tables) t, jsonb_array_elements(t->'incomparable'->'ranges') xids;
END IF;

-- A role that could not write notes appended offsets and losses to table audit, as SLOT/offsets. Later records
-- cancel them. Within one record, the cancellations come first.
CREATE TEMPORARY TABLE journal ON COMMIT DROP AS
SELECT name AS slot, id, row_xmin,
       CASE action WHEN 'offsets' THEN detail ELSE jsonb_build_object('reset', detail->'topic', 'accepted', detail->'topic') END AS detail
FROM old_audit, split_part(slot, '/', 1) name LEFT JOIN (
    SELECT slot, max(id) FROM old_audit WHERE action IN ('drop', 'handback') GROUP BY 1) ended (name, last_id) USING (name)
WHERE action IN ('offsets', 'accept-lost-topic') AND id > coalesce(last_id, 0);

CREATE TEMPORARY TABLE cancelled ON COMMIT DROP AS
SELECT slot, what, topic, max(id) AS id
FROM journal, unnest('{reset, accepted}'::text[]) what, jsonb_array_elements_text('[]' || (detail->what)) topic GROUP BY 1, 2, 3;

INSERT INTO outbox_tailer.lost_topic (slot, topic, dated_xid)
SELECT slot, topic, max(pg_temp.newest(row_xmin, next_xid)) FROM (
    SELECT slot, name AS topic, row_xmin FROM old_note WHERE kind = 'lost'
    UNION ALL
    SELECT slot, topic, row_xmin FROM journal j, jsonb_array_elements_text(detail->'lost') t (topic)
    WHERE NOT EXISTS (SELECT FROM cancelled c WHERE (c.slot, what, c.topic) = (j.slot, 'accepted', t.topic) AND c.id > j.id)) losses
GROUP BY 1, 2;

-- A note has the hash of a last record in column lsn. That has no sign.
INSERT INTO outbox_tailer.topic_offset
SELECT slot, topic, partition::integer, max(end_offset::bigint) FILTER (WHERE hash = 0), max(end_offset::bigint - 1) FILTER (WHERE hash <> 0),
       (array_agg(mod(hash + 9223372036854775808, 18446744073709551616) - 9223372036854775808 ORDER BY end_offset::bigint DESC) FILTER (WHERE hash <> 0))[1]
FROM (
    SELECT slot, name, split_part(value, '/', 1), split_part(value, '/', 2), lsn - '0/0' FROM old_note WHERE kind = 'offset' AND value ~ '^\d+/\d+$'
    UNION ALL
    SELECT slot, t.key, p.key, p.value, 0 FROM journal j, jsonb_each(detail->'ends') t, jsonb_each_text(t.value) p
    WHERE NOT EXISTS (SELECT FROM cancelled c WHERE (c.slot, what, c.topic) = (j.slot, 'reset', t.key) AND c.id > j.id)
      AND (slot, t.key) NOT IN (SELECT slot, topic FROM outbox_tailer.lost_topic)
) offsets (slot, topic, partition, end_offset, hash)
GROUP BY 1, 2, 3;

-- Two sessions can have left two notes with one name.
INSERT INTO outbox_tailer.destination_start
SELECT slot, name, split_part(value, ' ', 1)::bigint, split_part(value, ' ', 2)::bigint FROM old_note WHERE kind = 'route' ON CONFLICT DO NOTHING;

INSERT INTO outbox_tailer.key_schema
SELECT slot, replace(replace(name, '%2F', '/'), '%25', '%'), split_part(value, ' ', 1)::bigint, split_part(value, ' ', 2)::bigint, value LIKE '% without_length'
FROM old_note WHERE kind = 'key_schema' ON CONFLICT DO NOTHING;

INSERT INTO outbox_tailer.expired_events
SELECT slot, 'worker', max(value::bigint) FROM old_note WHERE kind = 'expired' GROUP BY 1;

-- JSON can have a NUL, which jsonb cannot.
UPDATE old_note SET value = regexp_replace(value, '(?<!\\)((\\\\)*)\\u0000', '\1', 'g') WHERE kind IN ('blocked', 'pruning');

INSERT INTO outbox_tailer.blocked_event
SELECT slot, e.* FROM (SELECT slot, value::jsonb FROM old_note WHERE kind = 'blocked' OFFSET 0) n,
     jsonb_to_record(value) e ("table" text, event_id text, key text, commit_lsn pg_lsn, ordinal bigint, bytes bigint)
ON CONFLICT DO NOTHING;

INSERT INTO outbox_tailer.pruning
SELECT slot, has_deleted, coalesce(result->'kept', '{}'), result->>'failure' FROM (
    SELECT slot, bool_or(name = 'has_deleted') AS has_deleted, (max(value) FILTER (WHERE name = 'result'))::jsonb AS result
    FROM old_note WHERE kind = 'pruning' GROUP BY 1) results;

FOR item IN SELECT * FROM (VALUES ('audit'), ('set_aside'), ('unverified')) t (name) LOOP
    -- A logical copy has the rows, but not the value of their sequence.
    EXECUTE format(
        'SELECT setval(%L, greatest(max(id), (SELECT last_value FROM old_sequence WHERE name = %L))) FROM outbox_tailer.%I',
        'outbox_tailer.' || item.name || '_id_seq', item.name || '_id_seq', item.name);
END LOOP;

DROP FUNCTION pg_temp.by_time, pg_temp.newest;

------------------------------------------------------------------------------------------------------------------------
-- Restore the owner and the privileges

FOR item IN SELECT oid::regclass AS name FROM pg_class WHERE relnamespace = 'outbox_tailer'::regnamespace AND relkind = 'r'
                AND xmin = pg_current_xact_id()::xid AND relowner <> owner LOOP
    EXECUTE format('ALTER TABLE %s OWNER TO %s', item.name, owner);
END LOOP;

-- Default privileges must not return one that was revoked.
FOR item IN
    SELECT DISTINCT c.oid::regclass AS name, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
    FROM old_relation r JOIN pg_class c ON c.relnamespace = 'outbox_tailer'::regnamespace AND c.relname = r.relname AND c.oid <> r.oid, aclexplode(c.relacl)
    WHERE grantee <> owner
LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s', item.name, item.role);
END LOOP;

FOR item IN SELECT * FROM old_privilege WHERE relname NOT IN ('position', 'migration') LOOP
    EXECUTE format('GRANT %s %s ON outbox_tailer.%I TO %s %s', item.privilege_type,
        CASE item.columns WHEN '' THEN '' WHEN 'tables' THEN '(verified_tables)' ELSE format('(%I)', item.columns) END,
        item.relname, item.role, CASE WHEN item.is_grantable THEN 'WITH GRANT OPTION' END);
END LOOP;

-- A role with one of the old privileges gets what the same commands need now. src/state/privileges.rs has the sets.
FOR item IN
    SELECT DISTINCT role, privileges, tables FROM (VALUES
        -- Readers
        ('SELECT audit', 'SELECT', 'backfill blocked_event catalog_writer delete_count destination_start expired_events incomparable key_schema
                                    lost_topic mapping ownership pruned_rows pruning published_row row_ages sending_row skip topic_offset
                                    verification watermark'),
        ('SELECT audit', 'SELECT (slot, table_oid)', 'not_streamed'),
        ('SELECT audit', 'SELECT (slot, table_oid, id_hash, key_hash, verdict)', 'unverified'),
        ('SELECT not_streamed, SELECT unverified, INSERT audit',
         'SELECT (id, slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, has_copy, wanted, set_aside_at,
                  dated_xid, dated_exactly, written_by, written_to, xmin, tableoid)', 'set_aside'),
        ('SELECT unverified, INSERT audit', 'SELECT', 'not_streamed'),
        -- Workers, and the roles of their commands
        ('INSERT audit, UPDATE position', 'INSERT', 'audit'),
        ('INSERT audit, UPDATE position', 'INSERT, UPDATE', 'backfill skip'),
        ('INSERT audit, UPDATE position', 'INSERT, UPDATE, DELETE', 'key_schema lost_topic pruned_rows topic_offset'),
        ('INSERT audit', 'UPDATE (wanted, dated_xid, dated_exactly, written_by, written_to)', 'set_aside'),
        ('INSERT audit, DELETE unverified', 'DELETE', 'not_streamed'),
        ('DELETE watermark', 'INSERT, UPDATE, DELETE', 'key_schema lost_topic topic_offset'),
        ('UPDATE position', 'SELECT, INSERT, UPDATE, DELETE', 'set_aside'),
        ('UPDATE position', 'INSERT, UPDATE, DELETE', 'blocked_event catalog_writer delete_count destination_start expired_events mapping pruning
                                                       row_ages watermark'),
        ('DELETE unverified, INSERT position', 'SELECT, INSERT, UPDATE, DELETE', 'unverified'),
        ('DELETE unverified, INSERT position', 'INSERT, UPDATE', 'verification'),
        ('DELETE unverified, INSERT position', 'INSERT, DELETE', 'incomparable'),
        -- Owners
        ('INSERT position', 'INSERT, DELETE', 'ownership published_row sending_row'),
        ('INSERT position', 'INSERT, UPDATE', 'not_streamed'),
        ('INSERT position', 'DELETE', 'verification')
    ) sets (old, privileges, tables)
    JOIN old_privilege p ON privilege_type || ' ' || relname = ANY (string_to_array(old, ', '))
        AND (columns = '' OR relname = 'position' AND columns = 'confirmed_lsn')
LOOP
    EXECUTE format('GRANT %s ON %s TO %s', item.privileges, regexp_replace(regexp_replace(item.tables, '\s+', ', ', 'g'), '\w+', 'outbox_tailer.\&', 'g'), item.role);
END LOOP;

END
$upgrade$;
