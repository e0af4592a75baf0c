CREATE TABLE outbox_event (
  id uuid PRIMARY KEY,
  aggregatetype text NOT NULL,
  aggregateid text,
  type text NOT NULL,
  payload jsonb,
  at timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE debezium_heartbeat (id int PRIMARY KEY, ts timestamptz);
