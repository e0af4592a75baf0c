-- topics: acme.OrderCompleted acme.OrderCancelled
INSERT INTO event_publication VALUES
  ('0b0c6cb2-1f2f-4e2c-9f7c-6a1f0d6f5a01', 'com.acme.billing.Invoices.on(com.acme.order.OrderCompleted)', 'com.acme.order.OrderCompleted', '{"orderId":"7b","total":19.90,"at":"2025-01-01T10:00:00Z","note":null}', '2025-01-01 10:00:00.123456+01', NULL);
INSERT INTO event_publication VALUES
  ('0b0c6cb2-1f2f-4e2c-9f7c-6a1f0d6f5a02', 'com.acme.mail.Mailer.on(com.acme.order.OrderCancelled)', 'com.acme.order.OrderCancelled$ByCustomer', '{"orderId":"7b","lines":[{"sku":"A","qty":1},{"sku":"B","qty":2}]}', '2025-01-01 10:00:00+00', now());
UPDATE event_publication SET completion_date = now();
DELETE FROM event_publication;
