# An evaluation stack with PostgreSQL, Kafka, the worker and monitoring; see "Containers" in docs/setup.md.

name: outbox-tailer

x-tailer: &tailer
  image: outbox-tailer
  volumes:
    - ./outbox-tailer.toml:/etc/outbox-tailer.toml:ro
    - /tmp # for large transactions and comparisons; a tmpfs would count against the memory limit
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  postgres:
    image: docker.io/library/postgres:18
    command: [postgres, -c, wal_level=logical]
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres
    secrets: [postgres, shop, tailer, monitor]
    volumes:
      - postgres:/var/lib/postgresql
      - ./roles.sql:/docker-entrypoint-initdb.d/roles.sql:ro
    healthcheck:
      # Check over TCP, because during initialization the server listens only on its Unix socket.
      test: [CMD, pg_isready, --host=localhost, --port=5432, --username=postgres, --dbname=shop]
      interval: 5s
      start_period: 60s
    restart: unless-stopped

  kafka:
    image: docker.io/apache/kafka:4.4.0
    environment:
      # The image ignores all of its defaults as soon as one property is set.
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      # There is only one broker.
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: 1
    volumes:
      - kafka:/var/lib/kafka/data
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-topics.sh, --bootstrap-server, "kafka:9092", --list]
      interval: 10s
      timeout: 20s
      start_period: 60s
    restart: unless-stopped

  # The worker is not configured to create topics.
  topic:
    image: docker.io/apache/kafka:4.4.0
    entrypoint: [/opt/kafka/bin/kafka-topics.sh]
    command: [--bootstrap-server, "kafka:9092", --create, --if-not-exists, --topic, outbox.event.order, --partitions, "6", --replication-factor, "1"]
    depends_on:
      kafka: { condition: service_healthy }

  # Creates the publication, slot and position row, unless they already exist.
  init:
    <<: *tailer
    build:
      context: ..
      dockerfile: docker/Dockerfile
    command: [--config, /etc/outbox-tailer.toml, init, --sample, --worker-role, tailer]
    environment:
      OUTBOX_TAILER_POSTGRES_URL: postgres://shop@postgres:5432/shop
      OUTBOX_TAILER_POSTGRES_PASSWORD_FILE: /run/secrets/shop
    secrets: [shop]
    depends_on:
      postgres: { condition: service_healthy }

  worker:
    <<: *tailer
    pull_policy: never # init builds the image; two builds of one tag can collide
    command: [--config, /etc/outbox-tailer.toml, run]
    environment:
      OUTBOX_TAILER_LOG_FORMAT: json
    secrets: [tailer]
    ports: ["127.0.0.1:9464:9464"]
    depends_on:
      init: { condition: service_completed_successfully }
      topic: { condition: service_completed_successfully }
    # Longer than worker.shutdown_timeout_ms, so that the worker can wait for acknowledgements.
    stop_grace_period: 30s
    restart: unless-stopped

  # Reports the slot's state even while no worker is running.
  postgres-exporter:
    image: docker.io/prometheuscommunity/postgres-exporter:v0.17.1
    command: [--extend.query-path=/etc/slot-queries.yaml]
    environment:
      DATA_SOURCE_URI: postgres:5432/postgres?sslmode=disable
      DATA_SOURCE_USER: monitor
      DATA_SOURCE_PASS_FILE: /run/secrets/monitor
    secrets: [monitor]
    volumes:
      - ./prometheus/slot-queries.yaml:/etc/slot-queries.yaml:ro
    depends_on:
      postgres: { condition: service_healthy }
    restart: unless-stopped

  # Evaluates the alerts. To receive notifications, add your own Alertmanager.
  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    volumes:
      - ./prometheus:/etc/prometheus:ro
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped

  grafana:
    image: docker.io/grafana/grafana:12.2.0
    environment:
      # Access is anonymous and read-only, and there is no administrator whose password could be guessed.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/outbox-tailer.json
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

# Only file secrets can be mounted into a read-only container. Create them as described in docs/setup.md.
secrets:
  postgres: { file: ./secrets/postgres }
  shop: { file: ./secrets/shop }
  tailer: { file: ./secrets/tailer }
  monitor: { file: ./secrets/monitor }

volumes:
  postgres:
  kafka:
