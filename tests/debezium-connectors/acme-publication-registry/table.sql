-- Spring Modulith's registry of event publications.
CREATE TABLE event_publication (
  id uuid NOT NULL,
  listener_id text NOT NULL,
  event_type text NOT NULL,
  serialized_event text NOT NULL,
  publication_date timestamptz NOT NULL,
  completion_date timestamptz,
  PRIMARY KEY (id)
);
