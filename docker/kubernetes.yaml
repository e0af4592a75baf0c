# Two workers for one slot: one is active, and the other is a standby that takes over. Run `outbox-tailer init`
# first, and change the lines marked EDIT. See "Kubernetes" in docs/setup.md.
#
#   kubectl create secret generic outbox-tailer --from-file=postgres --from-file=postgres-ca.pem --from-file=kafka

apiVersion: v1
kind: ConfigMap
metadata:
  name: outbox-tailer
data:
  outbox-tailer.toml: |
    [postgres]
    url = "postgres://tailer@postgres.shop.svc:5432/shop" # EDIT
    password_file = "/run/secrets/outbox-tailer/postgres"
    tls_ca_file = "/run/secrets/outbox-tailer/postgres-ca.pem"

    [kafka]
    brokers = "kafka.shop.svc:9093" # EDIT
    sasl_password_file = "/run/secrets/outbox-tailer/kafka"

    [kafka.properties] # EDIT
    "security.protocol" = "SASL_SSL"
    "sasl.mechanism" = "SCRAM-SHA-512"
    "sasl.username" = "tailer"

    [[outbox]] # EDIT
    table = "public.outbox"
    topic = "orders"
    id = "id"
    key = "order_id"
    payload = "payload"
    headers = [{ name = "type", column = "type" }]

    [observe]
    listen = "0.0.0.0:9464"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-tailer
  labels: { app: outbox-tailer }
spec:
  replicas: 2
  selector:
    matchLabels: { app: outbox-tailer }
  template:
    metadata:
      labels: { app: outbox-tailer }
    spec:
      automountServiceAccountToken: false
      # Longer than worker.shutdown_timeout_ms, so that the worker can wait for acknowledgements.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532 # allows reading the secrets
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: outbox-tailer }
      containers:
        - name: worker
          image: registry.example.com/outbox-tailer:1.0.0 # EDIT
          args: [--config, /etc/outbox-tailer/outbox-tailer.toml, --log-format, json, run]
          ports:
            - { name: http, containerPort: 9464 }
          # Fails only when a restart could help, not during a Kafka or PostgreSQL outage or after a refusal.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A standby worker must count as ready, or a rolling update would wait for it forever.
          readinessProbe:
            httpGet: { path: "/readyz?standby=ok", port: http }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi } # no CPU limit, because throttling would only delay events
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/outbox-tailer, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            # Mount the whole directory, so that rotated passwords are picked up at the next connection.
            - { name: secrets, mountPath: /run/secrets/outbox-tailer, readOnly: true }
      volumes:
        - name: config
          configMap: { name: outbox-tailer }
        - name: tmp # for large comparisons with Kafka
          emptyDir: {}
        - name: secrets
          secret: { secretName: outbox-tailer, defaultMode: 0440 }
---
# Lets Prometheus discover both workers. The alert rules expect a job name that contains outbox-tailer.
apiVersion: v1
kind: Service
metadata:
  name: outbox-tailer
  labels: { app: outbox-tailer }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: outbox-tailer }
  ports:
    - { name: http, port: 9464, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outbox-tailer
spec:
  minAvailable: 1
  selector:
    matchLabels: { app: outbox-tailer }
