-- topics: studio.Song studio.Album
INSERT INTO "OutboxMessage" ("aggregateType", "aggregateId", "eventType", "payload", "createdAt") VALUES ('Song', 'clx1', 'song.recorded', '{"takes": 3, "bpm": [120, 121], "mix": {"gain": 1.50}}', '2025-01-01 10:00:00.123');
INSERT INTO "OutboxMessage" ("aggregateType", "aggregateId", "eventType", "payload", "kind", "createdAt") VALUES ('Album', 'clx2', 'album.named', '{"name": null}', NULL, '2025-01-01 10:00:00.124');
INSERT INTO "OutboxMessage" ("aggregateType", "aggregateId", "eventType", "payload", "kind", "createdAt") VALUES ('Album', 'clx2', 'album.cut', '{}', 'Album', '2025-01-01 10:00:00');
