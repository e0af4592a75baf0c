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
CREATE TABLE outbox_tailer.destination_start (
    slot text NOT NULL,
    setting_hash text NOT NULL,
    published_before bigint NOT NULL,
    started_at_xid bigint NOT NULL
);
ALTER TABLE outbox_tailer.destination_start OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.destination_start IS 'When a worker first used a topic or a format, so that verification does not look there for older rows.';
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
CREATE TABLE outbox_tailer.key_schema (
    slot text NOT NULL,
    subject text NOT NULL,
    version bigint NOT NULL,
    schema_id bigint NOT NULL,
    omits_length boolean NOT NULL
);
ALTER TABLE outbox_tailer.key_schema OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.key_schema IS 'The Avro schema of the keys of each subject. Another one would move keys to other partitions.';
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
    value_hash text NOT NULL,
    value_before bigint,
    headers_hash text NOT NULL,
    headers_before bigint,
    dead_letter_topic text,
    dead_letter_topic_before bigint,
    CONSTRAINT mapping_id_kind_check CHECK ((id_kind = ANY (ARRAY['number'::text, 'uuid'::text, 'other'::text])))
);
ALTER TABLE outbox_tailer.mapping OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.mapping IS 'The settings with which the last worker has built the records of each table, and when they changed.';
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
CREATE TABLE outbox_tailer.pruned_rows (
    table_oid oid NOT NULL,
    slot text NOT NULL,
    rows bigint NOT NULL,
    last_batch_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.pruned_rows OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.pruned_rows IS 'The number of rows that pruning has tried to delete. Those deletes stop no recovery.';
CREATE TABLE outbox_tailer.pruning (
    slot text NOT NULL,
    has_deleted boolean DEFAULT false NOT NULL,
    kept jsonb DEFAULT '{}'::jsonb NOT NULL,
    failure text
);
ALTER TABLE outbox_tailer.pruning OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.pruning IS 'The result of the last attempt of the worker to prune.';
CREATE TABLE outbox_tailer.published_row (
    slot text NOT NULL,
    table_oid regclass NOT NULL,
    digest text NOT NULL
);
ALTER TABLE outbox_tailer.published_row OWNER TO postgres;
COMMENT ON TABLE outbox_tailer.published_row IS 'The existing rows that an unfinished `init` has published, and that its next run omits.';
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
CREATE TABLE public.invoice_event (
    event_id text CONSTRAINT outbox_event_event_id_not_null NOT NULL,
    order_id bigint CONSTRAINT outbox_event_order_id_not_null NOT NULL,
    revision bigint CONSTRAINT outbox_event_revision_not_null NOT NULL,
    event_type text CONSTRAINT outbox_event_event_type_not_null NOT NULL,
    payload jsonb CONSTRAINT outbox_event_payload_not_null NOT NULL
);
ALTER TABLE public.invoice_event OWNER TO postgres;
CREATE TABLE public.outbox_event (
    event_id text NOT NULL,
    order_id bigint NOT NULL,
    revision bigint NOT NULL,
    event_type text NOT NULL,
    payload jsonb NOT NULL
);
ALTER TABLE public.outbox_event OWNER TO postgres;
CREATE TABLE public.refund_event (
    event_id text CONSTRAINT outbox_event_event_id_not_null NOT NULL,
    order_id bigint CONSTRAINT outbox_event_order_id_not_null NOT NULL,
    revision bigint CONSTRAINT outbox_event_revision_not_null NOT NULL,
    event_type text CONSTRAINT outbox_event_event_type_not_null NOT NULL,
    payload jsonb CONSTRAINT outbox_event_payload_not_null NOT NULL
);
ALTER TABLE public.refund_event OWNER TO postgres;
INSERT INTO public.invoice_event VALUES ('before-init', 10, 1, 'Paid', '{"n": 1}');
INSERT INTO public.invoice_event VALUES ('missing', 11, 1, 'Paid', '{"n": 1}');
INSERT INTO public.invoice_event VALUES ('in-accepted-gap', 12, 1, 'Paid', '{"n": 1}');
INSERT INTO public.invoice_event VALUES ('skipped', 13, 1, 'Paid', '{"n": 1, "note": "x"}');
INSERT INTO public.invoice_event VALUES ('after-skipped', 13, 2, 'Paid', '{"n": 1}');
INSERT INTO public.outbox_event VALUES ('published', 1, 1, 'Paid', '{"n": 1}');
INSERT INTO public.outbox_event VALUES ('parked', 2, 1, 'Paid', '{"n": 1, "note": "x"}');
INSERT INTO public.outbox_event VALUES ('parked-behind', 2, 2, 'Paid', '{"n": 1}');
INSERT INTO public.outbox_event VALUES ('given-up', 3, 1, 'Paid', '{"n": 1, "note": "x"}');
INSERT INTO public.refund_event VALUES ('in-lost-topic', 20, 1, 'Paid', '{"n": 1}');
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
ALTER TABLE ONLY public.invoice_event
    ADD CONSTRAINT invoice_event_pkey PRIMARY KEY (event_id);
ALTER TABLE ONLY public.outbox_event
    ADD CONSTRAINT outbox_event_pkey PRIMARY KEY (event_id);
ALTER TABLE ONLY public.refund_event
    ADD CONSTRAINT refund_event_pkey PRIMARY KEY (event_id);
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
CREATE PUBLICATION {name} WITH (publish = 'insert, update', publish_via_partition_root = true);
ALTER PUBLICATION {name} OWNER TO postgres;
ALTER PUBLICATION {name} ADD TABLE ONLY public.invoice_event;
ALTER PUBLICATION {name} ADD TABLE ONLY public.outbox_event;
ALTER PUBLICATION {name} ADD TABLE ONLY public.refund_event;
REVOKE ALL ON FUNCTION pg_catalog.pg_logical_emit_message(transactional boolean, prefix text, message bytea, flush boolean) FROM PUBLIC;
REVOKE ALL ON FUNCTION pg_catalog.pg_logical_emit_message(transactional boolean, prefix text, message text, flush boolean) FROM PUBLIC;
