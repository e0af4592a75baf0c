-- Prepares the tables of V4 for implicit verification. Apply it after their CREATE statements; it can be repeated.
-- It has no version, because every release works with and without it.

-- Every role that prunes must see which rows to keep. These columns hold no event data.
GRANT SELECT (slot, table_oid, id_hash, key_hash, verdict) ON outbox_tailer.unverified TO PUBLIC;
