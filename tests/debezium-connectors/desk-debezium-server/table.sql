CREATE TABLE outbox (
  id uuid PRIMARY KEY,
  aggregatetype text NOT NULL,
  aggregateid text,
  type text,
  payload jsonb,
  priority int,
  shard int,
  at timestamp(3)
);
