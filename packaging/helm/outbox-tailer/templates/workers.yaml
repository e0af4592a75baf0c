{{- range $s := (include "outbox-tailer.streams" . | fromJson).streams }}
{{- $context := dict "root" $ "stream" $s "component" "worker" }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "outbox-tailer.labels" $context | nindent 4 }}
spec:
  replicas: {{ int64 $s.replicas }}
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels:
      {{- include "outbox-tailer.selector" $context | nindent 6 }}
  template:
    {{- include "outbox-tailer.pod" $context | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "outbox-tailer.labels" $context | nindent 4 }}
spec:
  clusterIP: None
  # Prometheus must also scrape a worker that has halted.
  publishNotReadyAddresses: true
  selector:
    {{- include "outbox-tailer.selector" $context | nindent 4 }}
  ports:
    - { name: http, port: 9464, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "outbox-tailer.labels" $context | nindent 4 }}
spec:
  maxUnavailable: 1
  # No worker is ready during a Kafka or PostgreSQL outage, which must not block the draining of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "outbox-tailer.selector" $context | nindent 6 }}
{{- /* `helm upgrade --reuse-values` from an earlier chart lacks the key. */}}
{{- if ($.Values.networkPolicy).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "outbox-tailer.labels" $context | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "outbox-tailer.selector" $context | nindent 6 }}
  policyTypes: [Ingress]
  {{- /* A rule without peers would admit everyone. */}}
  {{- with $.Values.networkPolicy.from }}
  ingress:
    - ports: [{ port: 9464 }]
      from:
        {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
{{- end }}
