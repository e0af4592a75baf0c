-- The steps of outbox.rs. Standings and verdicts are named as in manual.rs.

-- A slot can be advanced only over WAL that is flushed.
SET synchronous_commit = on;

CREATE TABLE planned (n int, id bigint, key int, kind int, batch int, hours int, slot text, standing text, namesake text, verdict text);

-- A DELETE only lists the row, so that the same rows serve every situation.
CREATE UNLOGGED TABLE deleted (n int);
CREATE FUNCTION list_row() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO public.deleted VALUES (OLD.n);
    RETURN NULL;
END $$;
CREATE TRIGGER list_row BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION list_row();

-- Returns a transaction id that precedes all rows.
CREATE FUNCTION first_xid() RETURNS bigint LANGUAGE sql AS 'SELECT txid_current() - age(xmin) FROM planned LIMIT 1';

CREATE PROCEDURE begin_history(slot_name text) LANGUAGE sql AS $$
    DELETE FROM outbox_tailer.watermark;
    INSERT INTO outbox_tailer.ownership VALUES ('outbox', slot_name, 'owner', '0/1', 'ours');
$$;

CREATE PROCEDURE write_batch(number int) LANGUAGE sql AS $$
    INSERT INTO outbox (n, id, key, kind, at, owner, due)
    SELECT n, CASE WHEN standing <> 'WithoutId' THEN id END, key, kind, now() - make_interval(hours => hours, mins => 40),
           CASE standing WHEN 'Polled' THEN now() WHEN 'LeftToPollers' THEN NULL
                         WHEN 'Held' THEN '9000-01-02 00:00+00' ELSE '9000-01-01 00:00+00' END,
           CASE standing WHEN 'Delayed' THEN now() END
    FROM planned WHERE batch = number;
$$;

CREATE PROCEDURE take_watermark(hours_ago int) LANGUAGE sql AS $$
    INSERT INTO outbox_tailer.watermark
    SELECT slot, pg_current_wal_insert_lsn(), pg_current_snapshot(), now() - make_interval(hours => hours_ago)
    FROM outbox_tailer.position;
$$;

CREATE PROCEDURE confirm(slot_name text) LANGUAGE sql AS $$
    UPDATE outbox_tailer.position
    SET confirmed_lsn = (SELECT end_lsn FROM pg_replication_slot_advance(confirm.slot_name::name, pg_current_wal_flush_lsn()))
    WHERE slot = slot_name;
$$;

CREATE PROCEDURE record_standings(of_namesakes boolean) LANGUAGE sql AS $$
    WITH events AS (
        SELECT DISTINCT slot, id::text, key::text, CASE WHEN of_namesakes THEN namesake ELSE standing END AS standing FROM planned),
    not_streamed AS (
        INSERT INTO outbox_tailer.not_streamed (slot, table_oid, event_id, event_key)
        SELECT slot, 'outbox', id, 'key=' || key FROM events WHERE standing = 'NotStreamed'),
    recorded AS (
        INSERT INTO outbox_tailer.audit (slot, action, detail)
        SELECT slot, 'skip', jsonb_build_object('id', id, 'key', key) FROM events WHERE standing = 'Skipped' RETURNING *),
    skipped AS (
        INSERT INTO outbox_tailer.skip SELECT id, slot, 'public.outbox', detail->>'id', detail->>'key', '0/1', 0, false FROM recorded)
    INSERT INTO outbox_tailer.set_aside (slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, bytes, way, message)
    SELECT slot, 'outbox', id, convert_to(key, 'UTF8'), '0/1', 0, now(), 0,
           CASE standing WHEN 'Parked' THEN 'parked' ELSE 'dead_letter' END, CASE WHEN standing <> 'DeadLetter' THEN ''::bytea END
    FROM events WHERE standing IN ('Parked', 'DeadLetter', 'DeadLetterWithoutValue');
$$;

-- The list counts only after `record_passes`.
CREATE PROCEDURE record_verdicts() LANGUAGE sql AS $$
    INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict)
    SELECT DISTINCT slot, 'outbox'::regclass, id::text, key::text,
           CASE verdict WHEN 'Missing' THEN 'missing' WHEN 'CannotTell' THEN 'cannot_tell' WHEN 'Incomparable' THEN 'not_found' ELSE 'due' END
    FROM planned WHERE verdict <> 'Present';
$$;

CREATE PROCEDURE record_passes(list text, since_xid bigint, until_xid bigint, incomparable_until bigint) LANGUAGE sql AS $$
    INSERT INTO outbox_tailer.verification (slot, system_identifier, verified_before, verified_tables)
    SELECT list, (SELECT min(system_identifier) FROM outbox_tailer.position), until_xid,
           jsonb_build_array(jsonb_build_object(
               'oid', 'outbox'::regclass::bigint, 'id_column', 'id',
               'heaps', jsonb_agg(jsonb_build_object(
                   'oid', c.oid::bigint, 'file', relfilenode::bigint, 'attached_by', i.xmin::text, 'since', since_xid) ORDER BY c.oid)))
    FROM pg_class c LEFT JOIN pg_inherits i ON inhrelid = c.oid
    WHERE relkind = 'r' AND 'outbox'::regclass IN (c.oid, inhparent);
    INSERT INTO outbox_tailer.incomparable VALUES (list, 'outbox'::regclass, 0, incomparable_until, 0);
$$;

CREATE PROCEDURE record_release(slot_name text) LANGUAGE sql AS $$
    INSERT INTO outbox_tailer.audit (slot, action, detail) VALUES (slot_name, 'release-unverified', '{"selection": {"incomparable": true}}');
$$;

-- A slot's topic has the slot's name.
CREATE PROCEDURE record_lost_topic(slot_name text) LANGUAGE sql AS $$
    INSERT INTO outbox_tailer.lost_topic VALUES (slot_name, slot_name);
$$;

CREATE PROCEDURE reset_situation() LANGUAGE sql AS $$
    TRUNCATE deleted;
    DELETE FROM outbox_tailer.verification;
    DELETE FROM outbox_tailer.audit WHERE action = 'release-unverified';
    DELETE FROM outbox_tailer.lost_topic;
$$;
