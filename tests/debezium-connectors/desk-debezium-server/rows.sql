-- topics: desk.ticket desk.agent
INSERT INTO outbox VALUES ('6e1f7c58-53c4-4f0e-9d0b-7c5f4a2b1e01', 'ticket', 'T-1', 'TicketOpened', '{"tags": ["vip"], "text": null, "sla": 1.50}', 7, 3, '2025-01-01');
INSERT INTO outbox VALUES ('6e1f7c58-53c4-4f0e-9d0b-7c5f4a2b1e02', 'ticket', NULL, 'QueueEmptied', '{"left": 0}', NULL, NULL, '2025-01-01');
INSERT INTO outbox VALUES ('6e1f7c58-53c4-4f0e-9d0b-7c5f4a2b1e03', 'agent', 'A-3', NULL, NULL, 7, 1, '2025-01-01');
INSERT INTO outbox VALUES ('6e1f7c58-53c4-4f0e-9d0b-7c5f4a2b1e04', 'agent', 'A-3', 'AgentRenamed', '{"größe": "é"}', 7, 1, NULL);
