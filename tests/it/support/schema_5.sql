-- Takes the schema back to version 5, and keeps the xmin of each dated row. The comments of the columns stay.

DROP TABLE outbox_tailer.released_row;
UPDATE outbox_tailer.mapping SET value_hash = 'of version 5', headers_hash = 'of version 5';
ALTER TABLE outbox_tailer.mapping DROP id_hash, ALTER value_hash SET NOT NULL, ALTER headers_hash SET NOT NULL;
DELETE FROM outbox_tailer.schema_version WHERE version = 6;
