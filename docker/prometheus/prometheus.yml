# Prometheus configuration for compose.yaml. Use one job per slot, because the rules group workers by `job`.

global:
  scrape_interval: 15s
  evaluation_interval: 15s
  # To make each alert's `runbook` a link, give the address at which you can read docs/operations.md.
  # external_labels: { outbox_runbook_url: "https://git.example.com/outbox-tailer/docs/operations.md" }

rule_files:
  - alerts.yml
  - alerts-slot.yml

scrape_configs:
  - job_name: outbox-tailer
    static_configs:
      - targets: ["worker:9464"]
  # Slot metrics from PostgreSQL, which are available while no worker is running.
  - job_name: postgres
    static_configs:
      - targets: ["postgres-exporter:9187"]
