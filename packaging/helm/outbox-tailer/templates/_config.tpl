{{/* Returns the text of outbox-tailer.toml for a stream's workers or, if `component` is another, for its Jobs. */}}
{{- define "outbox-tailer.config" -}}
{{- $s := .stream -}}
{{- $config := deepCopy $s.config -}}
{{- $postgres := $config.postgres | default dict -}}
{{- $parameters := deepCopy ($s.parameters | default dict) -}}
{{- $user := "" -}}
{{- if ne .component "worker" -}}
  {{- /* The worker's credentials would log the Job in as the wrong role. */ -}}
  {{- $postgres = omit $postgres "url_file" "password_file" "password_command" "tls_certificate_file" "tls_key_file" -}}
  {{- $_ := set $postgres "user_file" "/run/secrets/owner/username" -}}
  {{- $postgres = mergeOverwrite $postgres ($s.init.postgres | default dict) -}}
  {{- if not (or $postgres.password_command $postgres.password_file) -}}
    {{- $_ = set $postgres "password_file" "/run/secrets/owner/password" -}}
  {{- end -}}
  {{- $parameters = mergeOverwrite $parameters ($s.init.parameters | default dict) -}}
{{- else -}}
  {{- if $s.workerSecret -}}
    {{- if or $postgres.password_command $postgres.password_file -}}
      {{- fail (printf "stream %s: workerSecret conflicts with the password source in config.postgres; set only one of them" $s.name) -}}
    {{- end -}}
    {{- $_ := set $postgres "password_file" "/run/secrets/worker/password" -}}
  {{- end -}}
  {{- if not $postgres.user_file -}}{{- $user = printf "%s@" (include "outbox-tailer.escape" $s.workerRole) -}}{{- end -}}
  {{- $_ := set $postgres "worker_role" $s.workerRole -}}
{{- end -}}
{{- if not $postgres.url_file -}}
  {{- $query := list -}}
  {{- range $name, $value := $parameters -}}
    {{- $query = append $query (printf "%s=%s" (include "outbox-tailer.escape" $name) (include "outbox-tailer.escape" $value)) -}}
  {{- end -}}
  {{- $url := printf "postgres://%s%s/%s?%s" $user $s.host (include "outbox-tailer.escape" $s.database) (join "&" $query) -}}
  {{- $_ := set $postgres "url" (trimSuffix "?" $url) -}}
{{- end -}}
{{- $_ := set $postgres "slot" $s.slot -}}
{{- $_ = set $postgres "publication" $s.publication -}}
{{- $_ = set $config "postgres" $postgres -}}
{{- $_ = set $config "observe" (set ($config.observe | default dict) "listen" "0.0.0.0:9464") -}}
{{- if and .root.Values.alerts.runbookUrl (not (hasKey $config.observe "runbook_url")) -}}
  {{- $_ = set $config.observe "runbook_url" .root.Values.alerts.runbookUrl -}}
{{- end -}}
{{- range $section, $content := $config -}}
  {{- $isList := kindIs "slice" $content -}}
  {{- range ternary $content (list $content) $isList -}}
    {{- printf (ternary "[[%s]]\n" "[%s]\n" $isList) $section -}}
    {{- range include "outbox-tailer.pairs" . | fromJsonArray -}}{{- println . -}}{{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Percent-encodes a part of a URL. libpq does not read "+" as a space. */}}
{{- define "outbox-tailer.escape" -}}
{{- urlquery . | replace "+" "%20" -}}
{{- end -}}

{{/* Returns a map's entries as a JSON list of TOML key/value pairs. A null removes an inherited key. */}}
{{- define "outbox-tailer.pairs" -}}
{{- $pairs := list -}}
{{- range $key, $value := . -}}
  {{- if not (kindIs "invalid" $value) -}}
    {{- $name := ternary $key (toRawJson $key) (regexMatch "^[A-Za-z0-9_]+$" $key) -}}
    {{- $pairs = append $pairs (printf "%s = %s" $name (include "outbox-tailer.value" $value)) -}}
  {{- end -}}
{{- end -}}
{{- toJson $pairs -}}
{{- end -}}

{{/* Formats a TOML value. Helm's toToml would write every number as a float, such as 10000.0. */}}
{{- define "outbox-tailer.value" -}}
{{- if kindIs "map" . -}}
  {{- printf "{ %s }" (include "outbox-tailer.pairs" . | fromJsonArray | join ", ") -}}
{{- else if kindIs "slice" . -}}
  {{- $items := list -}}
  {{- range . -}}{{- $items = append $items (include "outbox-tailer.value" .) -}}{{- end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toRawJson . -}}
{{- end -}}
{{- end -}}
