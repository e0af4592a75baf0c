-- Hibernate's default id comes from a sequence of the entity's own, which it advances by 50.
CREATE SEQUENCE shop_order_seq INCREMENT 50;
CREATE TABLE shop_order (
  id       bigint PRIMARY KEY,
  total    bigint NOT NULL,
  revision bigint NOT NULL
);

CREATE SEQUENCE outbox_event_seq INCREMENT 50;
CREATE TABLE outbox_event (
  id         bigint PRIMARY KEY,
  -- This is no foreign key, because an event must outlive its order.
  order_id   bigint NOT NULL,
  revision   bigint NOT NULL,
  event_type text   NOT NULL,
  payload    text   NOT NULL,
  created_at timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX outbox_event_order ON outbox_event (order_id, revision);

-- `outbox-tailer init --dry-run` prints these statements. With the publication in every database, a
-- migration that PostgreSQL would reject in production already fails in development.
LOCK TABLE "public"."outbox_event" IN SHARE ROW EXCLUSIVE MODE;
CREATE PUBLICATION "outbox_tailer" FOR TABLE "public"."outbox_event" WITH (publish = 'insert, update', publish_via_partition_root = true);
