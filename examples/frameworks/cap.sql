CREATE PUBLICATION outbox_tailer FOR TABLE cap.published
  WHERE (strpos(split_part(coalesce("Content", ''), '},"Value":', 1), '"cap-delaytime":') = 0) WITH (publish = 'insert');
