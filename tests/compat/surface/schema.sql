SELECT pg_catalog.set_config('search_path', '', false);
CREATE SCHEMA outbox_tailer;
ALTER SCHEMA outbox_tailer OWNER TO postgres;
CREATE TABLE outbox_tailer.audit (
    id bigint NOT NULL,
    at timestamp with time zone DEFAULT now() NOT NULL,
    slot text NOT NULL,
    action text NOT NULL,
    actor text DEFAULT SESSION_USER NOT NULL,
    detail jsonb DEFAULT '{}'::jsonb NOT NULL
);
ALTER TABLE outbox_tailer.audit OWNER TO postgres;
ALTER TABLE outbox_tailer.audit ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_tailer.audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE outbox_tailer.migration (
    version integer NOT NULL,
    name character varying(255),
    applied_on character varying(255),
    checksum character varying(255)
);
ALTER TABLE outbox_tailer.migration OWNER TO postgres;
CREATE TABLE outbox_tailer.not_streamed (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    event_id text NOT NULL,
    event_key text DEFAULT ''::text NOT NULL,
    content bigint DEFAULT 0 NOT NULL
);
ALTER TABLE outbox_tailer.not_streamed OWNER TO postgres;
CREATE TABLE outbox_tailer.ownership (
    table_oid regclass NOT NULL,
    slot text NOT NULL,
    column_name text NOT NULL,
    fence_lsn pg_lsn,
    phase text NOT NULL
);
ALTER TABLE outbox_tailer.ownership OWNER TO postgres;
CREATE TABLE outbox_tailer."position" (
    slot text NOT NULL,
    system_identifier text NOT NULL,
    timeline bigint NOT NULL,
    database text NOT NULL,
    publication text NOT NULL,
    descriptor jsonb NOT NULL,
    confirmed_lsn pg_lsn NOT NULL,
    committed_at timestamp with time zone,
    epoch bigint DEFAULT 0 NOT NULL,
    instance text,
    kafka_cluster text,
    partitions jsonb DEFAULT '{}'::jsonb NOT NULL,
    refusal jsonb,
    updated_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer."position" OWNER TO postgres;
CREATE TABLE outbox_tailer.schema_version (
    version integer NOT NULL,
    applied_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.schema_version OWNER TO postgres;
CREATE TABLE outbox_tailer.set_aside (
    id bigint NOT NULL,
    slot text NOT NULL,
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
    wanted text,
    set_aside_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.set_aside OWNER TO postgres;
ALTER TABLE outbox_tailer.set_aside ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_tailer.set_aside_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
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
    id bigint NOT NULL
);
ALTER TABLE outbox_tailer.unverified OWNER TO postgres;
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
    tables jsonb DEFAULT '[]'::jsonb NOT NULL,
    verified_before bigint DEFAULT 0 NOT NULL,
    offsets jsonb DEFAULT '{}'::jsonb NOT NULL,
    started_at timestamp with time zone,
    finished_at timestamp with time zone,
    compared_events bigint DEFAULT 0 NOT NULL,
    last_pass_events bigint DEFAULT 0 NOT NULL,
    nothing_to_compare boolean DEFAULT false NOT NULL,
    unverified_events jsonb DEFAULT '{}'::jsonb NOT NULL,
    failure text
);
ALTER TABLE outbox_tailer.verification OWNER TO postgres;
CREATE TABLE outbox_tailer.watermark (
    slot text NOT NULL,
    lsn pg_lsn NOT NULL,
    snapshot pg_snapshot NOT NULL,
    taken_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.watermark OWNER TO postgres;
ALTER TABLE ONLY outbox_tailer.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.migration
    ADD CONSTRAINT migration_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox_tailer.not_streamed
    ADD CONSTRAINT not_streamed_pkey PRIMARY KEY (slot, table_oid, event_id, event_key, content);
ALTER TABLE ONLY outbox_tailer.ownership
    ADD CONSTRAINT ownership_pkey PRIMARY KEY (table_oid);
ALTER TABLE ONLY outbox_tailer."position"
    ADD CONSTRAINT position_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.schema_version
    ADD CONSTRAINT schema_version_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox_tailer.set_aside
    ADD CONSTRAINT set_aside_pkey PRIMARY KEY (id);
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
CREATE INDEX unverified_verdict ON outbox_tailer.unverified USING btree (slot, verdict);
GRANT SELECT(slot) ON TABLE outbox_tailer.unverified TO PUBLIC;
GRANT SELECT(table_oid) ON TABLE outbox_tailer.unverified TO PUBLIC;
GRANT SELECT(id_hash) ON TABLE outbox_tailer.unverified TO PUBLIC;
GRANT SELECT(key_hash) ON TABLE outbox_tailer.unverified TO PUBLIC;
GRANT SELECT(verdict) ON TABLE outbox_tailer.unverified TO PUBLIC;
GRANT SELECT ON TABLE outbox_tailer.verification TO PUBLIC;
