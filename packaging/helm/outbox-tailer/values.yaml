# docs/helm.md has an example.

image:
  repository: "" # required: where you pushed the image that docker/Dockerfile builds
  tag: "" # the chart's appVersion by default
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of Secrets

commonLabels: {} # added to every object and pod

# Each stream has its own replication slot, `init` Job and workers, and a suspended CronJob for the owner's commands.
#   name         required: lower-case letters, digits and hyphens. The objects are named RELEASE-NAME
#   slot         outbox_DATABASE__NAME by default, with a hash if that is too long or has other characters. Set it to
#                take over a stream that was set up without the chart. Slots on one host must differ
#   publication  the slot's name by default
# A stream also takes every key of `defaults`. An unknown key is an error.
streams: []

# Applies to every stream that does not set the key itself. Maps are merged, and lists are replaced.
#   host          required: host:port, or several of them separated by commas
#   database      required
#   parameters    connection parameters, such as sslmode
#   ownerSecret   required: a Secret with the table owner's `username` and `password`. Only the Jobs get it
#   workerSecret  a Secret with the workers' `password`, unless config.postgres has other credentials
#   secrets       other Secrets and their keys, mounted as /run/secrets/SECRET/KEY
# These are as in Kubernetes, for the workers and the Jobs: securityContext, podLabels, podAnnotations,
# serviceAccountName, automountServiceAccountToken, env, volumes, volumeMounts, initContainers (a sidecar has
# restartPolicy: Always), nodeSelector, tolerations, affinity, priorityClassName, and, for the workers only,
# topologySpreadConstraints. Each pod has an emptyDir at /tmp, unless volumeMounts has another volume there.
defaults:
  workerRole: tailer # gets the worker's privileges, and logs in unless config.postgres has user_file or url_file
  replicas: 2
  config: {} # the configuration file, as YAML. The chart sets postgres.url and observe.listen
  # `postgres`, `parameters` and `serviceAccountName` in here apply to the Jobs alone.
  init:
    enabled: true # false if you run `init` yourself
    args: [] # for every deployment, so --start-over, --accept, --accept-kafka and --accept-lost-topic are rejected, but not --accept-differences
    backoffLimit: 3 # a configuration error is not retried
    # Limits all attempts together, including the time for publishing existing rows.
    activeDeadlineSeconds: 1800
  resources:
    requests: { cpu: 100m, memory: 64Mi }
    limits: { memory: 256Mi } # no CPU limit, because throttling would only delay events
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532 # allows reading the Secrets
    seccompProfile: { type: RuntimeDefault }

# Port 9464 has no authentication. This admits only the peers in `from`, such as your Prometheus, written as in a
# NetworkPolicy. Probes come from the node, and are always admitted.
networkPolicy:
  enabled: false
  from: []

# These two need the Prometheus Operator. `labels` are those by which your Prometheus selects the objects.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s

alerts:
  enabled: false
  labels: {}
  slot: false # also the slot alerts, which need docker/prometheus/slot-queries.yaml in an exporter
  # The address of docs/operations.md. Each alert gets a link to its section, as runbook_url. Even without alerts, it is
  # the default of config.observe.runbook_url, for the links on the status page.
  runbookUrl: ""
  ruleLabels: {} # added to every alert
