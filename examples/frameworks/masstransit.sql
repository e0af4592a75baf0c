CREATE PUBLICATION outbox_tailer FOR TABLE "OutboxMessage" WHERE ("OutboxId" IS NOT NULL) WITH (publish = 'insert');
