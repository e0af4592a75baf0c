# Values for two streams; see docs/helm.md.
image:
  repository: registry.example.com/outbox-tailer

defaults:                              # for every stream
  host: postgres.shop.svc:5432
  workerRole: tailer
  workerSecret: tailer                 # has the key `password`
  secrets:                             # mounted as /run/secrets/SECRET/KEY
    postgres-ca: [ca.crt]
    kafka: [password]
  config:                              # the configuration file, as YAML
    postgres:
      tls_ca_file: /run/secrets/postgres-ca/ca.crt
    kafka:
      brokers: kafka.shop.svc:9093
      sasl_password_file: /run/secrets/kafka/password
      properties:
        security.protocol: SASL_SSL
        sasl.mechanism: SCRAM-SHA-512
        sasl.username: tailer

streams:
  - name: orders                       # slot outbox_shop__orders
    database: shop
    ownerSecret: shop-owner            # has the keys `username` and `password`
    config:
      outbox:
        - { table: public.outbox_event, topic: orders }
  - name: invoices                     # slot outbox_billing__invoices
    database: billing
    ownerSecret: billing-owner
    config:
      recover: { automatic: true }
      outbox:
        - { table: public.outbox_event, topic: invoices }

serviceMonitor: { enabled: true }
alerts: { enabled: true }
