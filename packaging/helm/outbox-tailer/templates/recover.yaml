{{- /* Never runs by itself. `kubectl create job --from` copies its Job, and the kubectl plugin replaces the last argument. */}}
{{- range $s := (include "outbox-tailer.streams" . | fromJson).streams }}
{{- if $s.ownerSecret }}
{{- $context := dict "root" $ "stream" $s "component" "command" "args" (list "recover") }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "outbox-tailer.cronJob" $s }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "outbox-tailer.labels" $context | nindent 4 }}
    outbox-tailer/deployment: {{ $s.fullname | quote }}
spec:
  suspend: true
  schedule: "0 0 31 2 *" # February 31
  # Keeps the output of several attempts.
  successfulJobsHistoryLimit: 20
  failedJobsHistoryLimit: 20
  jobTemplate:
    metadata:
      labels:
        {{- include "outbox-tailer.labels" $context | nindent 8 }}
    spec:
      backoffLimit: 0 # an operator reads the output before the command runs again
      ttlSecondsAfterFinished: 86400
      template:
        {{- include "outbox-tailer.pod" $context | nindent 8 }}
{{- end }}
{{- end }}
