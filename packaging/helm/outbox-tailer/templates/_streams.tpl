{{/*
Returns {"streams": [...]} as JSON: the streams with the defaults applied, each with its `fullname`, `slot`, `publication`
and Prometheus `job`. Fails if the streams would interfere with each other, or if a worker could read an owner's Secret.
*/}}
{{- define "outbox-tailer.streams" -}}
{{- $streams := list -}}
{{- $taken := dict -}}
{{- $workerSecrets := list -}}
{{- range .Values.streams -}}
  {{- $s := mergeOverwrite (deepCopy $.Values.defaults) (deepCopy .) -}}
  {{- range $key := list "host" "database" "workerRole" -}}
    {{- if not (get $s $key) -}}{{- fail (printf "stream %s: %s is required" $s.name $key) -}}{{- end -}}
  {{- end -}}
  {{- if not (dig "kafka" "brokers" "" $s.config) -}}
    {{- fail (printf "stream %s: config.kafka.brokers is required" $s.name) -}}
  {{- end -}}
  {{- if and $s.init.enabled (not $s.ownerSecret) -}}
    {{- fail (printf "stream %s: ownerSecret is required, unless init.enabled is false" $s.name) -}}
  {{- end -}}
  {{- if and (dig "worker" "wait_for_takeover" false $s.config) (has "--publish-existing" ($s.init.args | default list)) -}}
    {{- fail (printf "stream %s: with worker.wait_for_takeover, --publish-existing in init.args would take over while the poller runs; remove it" $s.name) -}}
  {{- end -}}

  {{- $_ := set $s "fullname" (printf "%s-%s" $.Release.Name $s.name) -}}
  {{- if not (regexMatch "^[a-z][-a-z0-9]{0,57}$" $s.fullname) -}}
    {{- fail (printf "stream %s: %s cannot name its Service and Job: use at most 58 letters, digits and hyphens, and start with a letter" $s.name $s.fullname) -}}
  {{- end -}}
  {{- $_ = set $s "job" (printf "outbox-tailer/%s/%s" $.Release.Namespace $s.fullname) -}}
  {{- $_ = set $s "slot" ($s.slot | default (include "outbox-tailer.slot" $s)) -}}
  {{- $_ = set $s "publication" ($s.publication | default $s.slot) -}}

  {{- $claims := list (printf "the name %s" $s.name) -}}
  {{- range splitList "," (lower $s.host) -}}
    {{- $server := trimSuffix ":5432" . -}}
    {{- $claims = append $claims (printf "replication slot %s on %s, where slot names must be unique across all databases" $s.slot $server) -}}
    {{- $claims = append $claims (printf "publication %s in database %s on %s" $s.publication $s.database $server) -}}
  {{- end -}}
  {{- range uniq $claims -}}
    {{- if hasKey $taken . -}}{{- fail (printf "streams %s and %s both use %s" (get $taken .) $s.name .) -}}{{- end -}}
    {{- $_ = set $taken . $s.name -}}
  {{- end -}}

  {{- $workerSecrets = concat $workerSecrets (list $s.workerSecret) (keys ($s.secrets | default dict)) -}}
  {{- range $s.env -}}{{- $workerSecrets = append $workerSecrets (dig "valueFrom" "secretKeyRef" "name" "" .) -}}{{- end -}}
  {{- range $s.volumes -}}{{- $workerSecrets = append $workerSecrets (dig "secret" "secretName" "" .) -}}{{- end -}}
  {{- $streams = append $streams $s -}}
{{- end -}}
{{- range $streams -}}
  {{- if and .ownerSecret (has .ownerSecret $workerSecrets) -}}
    {{- fail (printf "stream %s: ownerSecret %s is also given to workers; only the Jobs may have the owner's credentials" .name .ownerSecret) -}}
  {{- end -}}
{{- end -}}
{{- toJson (dict "streams" $streams) -}}
{{- end -}}

{{/*
Returns a stream's default slot name. Slot names are unique per server, and so are database names. A stream's name has
no two hyphens in a row, so "__" is unambiguous. If the result is not a valid slot name, a hash keeps it unique.

Never change this mapping: a running stream would lose its slot.
*/}}
{{- define "outbox-tailer.slot" -}}
{{- $name := printf "outbox_%s__%s" .database (replace "-" "_" .name) -}}
{{- if regexMatch "^[a-z0-9_]{1,63}$" $name -}}
  {{- $name -}}
{{- else -}}
  {{- printf "%s_%s" (regexReplaceAll "[^a-z0-9_]" (lower $name) "_" | trunc 54) (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- end -}}

{{/* Returns the name of a stream's CronJob, which can have at most 52 characters. */}}
{{- define "outbox-tailer.cronJob" -}}
{{- if le (len .fullname) 44 -}}
  {{- .fullname -}}-recover
{{- else -}}
  {{- printf "%s-%s-recover" (trunc 35 .fullname) (sha256sum .fullname | trunc 8) -}}
{{- end -}}
{{- end -}}

{{/* The templates below take a dict with the root context as `root` and a stream as `stream`. */}}

{{- define "outbox-tailer.selector" -}}
app.kubernetes.io/name: outbox-tailer
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component | default "worker" }}
outbox-tailer/stream: {{ .stream.name | quote }}
{{- end -}}

{{- define "outbox-tailer.labels" -}}
{{ include "outbox-tailer.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- $own := include "outbox-tailer.selector" . | fromYaml }}
{{- range $name, $value := omit (.root.Values.commonLabels | default dict) "app.kubernetes.io/version" "app.kubernetes.io/managed-by" }}
{{- if not (hasKey $own $name) }}
{{ $name | quote }}: {{ $value | quote }}
{{- end }}
{{- end }}
{{- end -}}
