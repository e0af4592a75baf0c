{{- if and .Values.alerts.enabled (not .Values.serviceMonitor.enabled) }}
{{- fail "alerts.enabled requires serviceMonitor.enabled, which sets the job label that the rules select" }}
{{- end }}
{{- range $s := (include "outbox-tailer.streams" . | fromJson).streams }}
{{- $context := dict "root" $ "stream" $s }}
{{- $labels := include "outbox-tailer.labels" $context | fromYaml }}
{{- if $.Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) $.Values.serviceMonitor.labels $labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "outbox-tailer.selector" $context | nindent 6 }}
  endpoints:
    - port: http
      path: /metrics
      interval: {{ $.Values.serviceMonitor.interval }}
      relabelings:
        # The rules and the dashboard expect one job per slot. The default, the Service's name, can repeat in other namespaces.
        - { action: replace, targetLabel: job, replacement: {{ $s.job | quote }} }
{{- end }}
{{- if $.Values.alerts.enabled }}
{{- /* Restricts each rule to this stream's job, so that releases do not repeat each other's alerts, and `absent` notices one missing stream. */}}
{{- $job := printf "job=%q" $s.job }}
{{- $groups := ($.Files.Get "files/alerts.yml" | fromYaml).groups }}
{{- if $.Values.alerts.slot }}{{ $groups = concat $groups ($.Files.Get "files/alerts-slot.yml" | fromYaml).groups }}{{ end }}
{{- range $groups }}
  {{- range .rules }}
    {{- $expr := regexReplaceAll `\b(outbox_tailer_\w+)\{` .expr (printf "${1}{%s," $job) }}
    {{- $expr = regexReplaceAll `\b(outbox_tailer_\w+)([^\w{]|$)` $expr (printf "${1}{%s}${2}" $job) }}
    {{- $expr = regexReplaceAll `\boutbox_slot_\w+` $expr (printf "${0}{slot=%q}" $s.slot) }}
    {{- $_ := set . "expr" (replace `job=~".*outbox-tailer.*"` $job $expr) }}
    {{- $_ = set . "labels" (merge (dict) $.Values.alerts.ruleLabels .labels (dict "namespace" $.Release.Namespace "stream" $s.name)) }}
    {{- if $.Values.alerts.runbookUrl }}
      {{- $link := printf "%s#%s" $.Values.alerts.runbookUrl (splitList "#" .annotations.runbook | last) }}
      {{- $_ = mergeOverwrite .annotations (dict "runbook" $link "runbook_url" $link) }}
    {{- end }}
  {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $s.fullname }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) $.Values.alerts.labels $labels | toYaml | nindent 4 }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- end }}
