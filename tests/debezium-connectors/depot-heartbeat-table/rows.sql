-- topics: depot.pallets-v1 depot.truck
INSERT INTO outbox_event VALUES ('1d2a64a0-7a0c-4b59-8a35-0f6b1c3f7e01', 'pallet', 'P-1', 'PalletStored', '{"shelf": "A7", "kg": 12.50}', '2025-01-01 08:00:00+01');
INSERT INTO outbox_event VALUES ('1d2a64a0-7a0c-4b59-8a35-0f6b1c3f7e02', 'pallet', NULL, 'PalletsCounted', '{"count": 812}', '2025-01-01 08:00:00.5+01');
INSERT INTO outbox_event VALUES ('1d2a64a0-7a0c-4b59-8a35-0f6b1c3f7e03', 'truck', 'T-3', 'TruckLeft', NULL, '2025-01-01 08:00:01+01');
INSERT INTO outbox_event VALUES ('1d2a64a0-7a0c-4b59-8a35-0f6b1c3f7e04', 'truck', 'T-3', 'TruckCame', 'null', '2025-01-01 08:00:02+01');
UPDATE debezium_heartbeat SET ts = now();
