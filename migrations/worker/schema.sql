-- Creates schema outbox_tailer from the numbered files beside this one, as `outbox-tailer init` does. Run it with
-- `psql -f`. It is one transaction, and can be repeated. docs/stored-state.md explains the tables.

\set ON_ERROR_STOP on
SELECT to_regclass('outbox_tailer.audit') IS NULL AS is_new \gset
\if :is_new
    BEGIN;
    \ir 005.sql
    \ir 006.sql
    COMMIT;
\else
    -- An upgrade affects the running workers, so it needs the checks of that command.
    DO $$ BEGIN
        IF (SELECT max(version) FROM outbox_tailer.schema_version) <> 6 THEN
            RAISE 'schema outbox_tailer is that of another release' USING HINT = 'To upgrade it, run outbox-tailer init.';
        END IF;
    END $$;
\endif
