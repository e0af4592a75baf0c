CREATE PUBLICATION outbox_tailer FOR TABLE event_publication WHERE (listener_id = 'outbox') WITH (publish = 'insert');
