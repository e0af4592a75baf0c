SELECT pg_catalog.set_config('search_path', '', false);
CREATE SCHEMA outbox_tailer;
ALTER SCHEMA outbox_tailer OWNER TO postgres;
CREATE FUNCTION outbox_tailer.stamp_35e781e99301806b() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  IF TG_OP = 'INSERT' THEN
    NEW."published_at" := '9000-01-01 00:00:00+00'::timestamp with time zone;
  ELSIF OLD."published_at" IS NOT NULL OR NEW."published_at" IN ('9000-01-01 00:00:00+00'::timestamp with time zone, '9000-01-02 00:00:00+00'::timestamp with time zone) THEN
    NEW."published_at" := OLD."published_at";
  END IF;
  RETURN NEW;
END$$;
ALTER FUNCTION outbox_tailer.stamp_35e781e99301806b() OWNER TO postgres;
CREATE FUNCTION outbox_tailer.stamp_e2dd487a8f7cc46c() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  IF TG_OP = 'INSERT' THEN
    NEW."published_at" := '9000-01-01 00:00:00+00'::timestamp with time zone;
  ELSIF OLD."published_at" IS NOT NULL OR NEW."published_at" IN ('9000-01-01 00:00:00+00'::timestamp with time zone, '9000-01-02 00:00:00+00'::timestamp with time zone) THEN
    NEW."published_at" := OLD."published_at";
  END IF;
  RETURN NEW;
END$$;
ALTER FUNCTION outbox_tailer.stamp_e2dd487a8f7cc46c() OWNER TO postgres;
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
    event_id text NOT NULL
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
CREATE TABLE outbox_tailer.watermark (
    slot text NOT NULL,
    lsn pg_lsn NOT NULL,
    snapshot pg_snapshot NOT NULL,
    taken_at timestamp with time zone DEFAULT now() NOT NULL
);
ALTER TABLE outbox_tailer.watermark OWNER TO postgres;
CREATE TABLE public.outbox_event (
    event_id uuid NOT NULL,
    order_id bigint NOT NULL,
    revision bigint NOT NULL,
    event_type text NOT NULL,
    payload jsonb NOT NULL,
    published_at timestamp with time zone
);
ALTER TABLE public.outbox_event OWNER TO postgres;
CREATE TABLE public.parcel_event (
    event_id uuid NOT NULL,
    parcel text NOT NULL,
    region text NOT NULL,
    payload text,
    sent timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    published_at timestamp with time zone
)
PARTITION BY LIST (region);
ALTER TABLE public.parcel_event OWNER TO postgres;
CREATE TABLE public.parcel_event_north (
    event_id uuid CONSTRAINT parcel_event_event_id_not_null NOT NULL,
    parcel text CONSTRAINT parcel_event_parcel_not_null NOT NULL,
    region text CONSTRAINT parcel_event_region_not_null NOT NULL,
    payload text,
    sent timestamp with time zone DEFAULT clock_timestamp() CONSTRAINT parcel_event_sent_not_null NOT NULL,
    published_at timestamp with time zone
);
ALTER TABLE public.parcel_event_north OWNER TO postgres;
ALTER TABLE ONLY public.parcel_event ATTACH PARTITION public.parcel_event_north FOR VALUES IN ('north');
INSERT INTO public.outbox_event VALUES ('9b5d24b0-2688-bdf0-dab5-fbffa5e00bf6', 1, 1, 'OrderPaid', '{}', '2026-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('d46739c9-9925-fb56-54f2-295ec83396d3', 2, 1, 'OrderPaid', '{}', '2026-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('672ee9d4-b631-a839-8fb6-2638f57e7be8', 3, 1, 'OrderPaid', '{}', '2026-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('0fcabfa8-af57-6ebe-76de-84b71f9b15ff', 1, 1, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('975ca880-4565-c1a5-6945-0d61090b2743', 1, 2, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('dabb39d7-aac2-a6cb-2193-7d4d06402132', 2, 1, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('867c7d7d-65c5-0ae3-679f-abce2eab87a3', 2, 2, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('e8021182-475a-7cb1-1e01-fa960da46caf', 3, 1, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('00fd1da2-1e8b-4ef3-1d98-7665dc575099', 3, 2, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('dcb4a19d-41ce-96b6-7773-f29a4a02e638', 4, 1, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('c3a4885d-143d-c5b3-0644-6fb380c6cfda', 4, 2, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('ba096533-0d70-9297-a9d8-b07f305169cd', 1, 3, 'OrderPaid', '{"n": 1.50, "note": "éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('ff8bed43-ac09-b114-8fc7-648f5845f698', 1, 4, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('c9c3b5b5-3f6e-7af6-6a8e-fe90cc2a5a36', 5, 1, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.outbox_event VALUES ('99b01551-c53d-c043-e875-560ea220ab25', 5, 2, 'OrderPaid', '{"n": 1.50, "note": "ééééé"}', '9000-01-01 00:00:00+00');
INSERT INTO public.parcel_event_north VALUES ('8b04d5e3-775d-298e-7845-5efc5ca404d5', 'first', 'north', 'fragile', '2026-12-22 05:02:09.806322+00', '9000-01-01 00:00:00+00');
ALTER TABLE ONLY outbox_tailer.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (id);
ALTER TABLE ONLY outbox_tailer.migration
    ADD CONSTRAINT migration_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox_tailer.not_streamed
    ADD CONSTRAINT not_streamed_pkey PRIMARY KEY (slot, table_oid, event_id);
ALTER TABLE ONLY outbox_tailer.ownership
    ADD CONSTRAINT ownership_pkey PRIMARY KEY (table_oid);
ALTER TABLE ONLY outbox_tailer."position"
    ADD CONSTRAINT position_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY outbox_tailer.schema_version
    ADD CONSTRAINT schema_version_pkey PRIMARY KEY (version);
ALTER TABLE ONLY outbox_tailer.watermark
    ADD CONSTRAINT watermark_pkey PRIMARY KEY (slot, lsn);
ALTER TABLE ONLY public.outbox_event
    ADD CONSTRAINT outbox_event_pkey PRIMARY KEY (event_id);
CREATE INDEX audit_slot_action ON outbox_tailer.audit USING btree (slot, action);
CREATE TRIGGER "~outbox_tailer" BEFORE INSERT OR UPDATE ON public.outbox_event FOR EACH ROW WHEN (((new.published_at IS NULL) OR (new.published_at IS NOT NULL))) EXECUTE FUNCTION outbox_tailer.stamp_35e781e99301806b();
ALTER TABLE public.outbox_event ENABLE ALWAYS TRIGGER "~outbox_tailer";
CREATE TRIGGER "~outbox_tailer" BEFORE INSERT OR UPDATE ON public.parcel_event FOR EACH ROW WHEN (((new.published_at IS NULL) OR (new.published_at IS NOT NULL))) EXECUTE FUNCTION outbox_tailer.stamp_e2dd487a8f7cc46c();
ALTER TABLE public.parcel_event ENABLE ALWAYS TRIGGER "~outbox_tailer";
CREATE PUBLICATION {name} WITH (publish = 'insert', publish_via_partition_root = true);
ALTER PUBLICATION {name} OWNER TO postgres;
ALTER PUBLICATION {name} ADD TABLE ONLY public.outbox_event;
ALTER PUBLICATION {name} ADD TABLE ONLY public.parcel_event;
