-- As Prisma makes it.
CREATE TYPE "AggregateType" AS ENUM ('Song', 'Album');
CREATE DOMAIN event_name AS varchar(80);
CREATE TABLE "OutboxMessage" (
  "id" SERIAL PRIMARY KEY,
  "aggregateType" "AggregateType" NOT NULL,
  "aggregateId" TEXT NOT NULL,
  "eventType" event_name NOT NULL,
  "payload" JSONB NOT NULL,
  "kind" "AggregateType" DEFAULT 'Song',
  "createdAt" TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP
);
