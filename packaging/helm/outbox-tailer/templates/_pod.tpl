{{/*
Returns the pod template of a stream's workers or, if `component` is "init" or "command", of that Job.
`args` replaces the arguments that follow the configuration file.

The configuration is an annotation, which the pod mounts as a file. Unlike a ConfigMap, it exists while Helm runs the
Job before the installation, it cannot change under a running pod, and changing it starts a rolling update.
*/}}
{{- define "outbox-tailer.pod" -}}
{{- $s := .stream -}}
{{- $image := .root.Values.image -}}
{{- $isJob := ne .component "worker" -}}
{{- $login := ternary "owner" "worker" $isJob -}}
{{- $loginSecret := ternary $s.ownerSecret $s.workerSecret $isJob -}}
{{- $serviceAccount := ternary ($s.init.serviceAccountName | default $s.serviceAccountName) $s.serviceAccountName $isJob -}}
{{- $secrets := $s.secrets | default dict -}}
{{- $needsTmp := true -}}
{{- range $s.volumeMounts -}}{{- if eq (clean .mountPath) "/tmp" -}}{{- $needsTmp = false -}}{{- end -}}{{- end -}}
metadata:
  labels:
    {{- merge (include "outbox-tailer.labels" . | fromYaml) ($s.podLabels | default dict) | toYaml | nindent 4 }}
  annotations:
    {{- merge (dict "outbox-tailer/config" (include "outbox-tailer.config" .)) ($s.podAnnotations | default dict) | toYaml | nindent 4 }}
spec:
  {{- with $serviceAccount }}
  serviceAccountName: {{ . | quote }}
  {{- end }}
  automountServiceAccountToken: {{ $s.automountServiceAccountToken | default false }}
  # The variables for a Service named outbox-tailer-kafka would be read as configuration.
  enableServiceLinks: false
  {{- with $image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . | quote }}
    {{- end }}
  {{- end }}
  securityContext:
    {{- toYaml $s.podSecurityContext | nindent 4 }}
  {{- with pick $s "initContainers" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- if $isJob }}
  restartPolicy: Never
  {{- else }}
  # Longer than worker.shutdown_timeout_ms, so that the worker can wait for acknowledgements.
  terminationGracePeriodSeconds: {{ add (div (dig "worker" "shutdown_timeout_ms" nil $s.config | default 10000 | int64) 1000) 20 }}
  topologySpreadConstraints:
    {{- if hasKey $s "topologySpreadConstraints" }}
    {{- toYaml $s.topologySpreadConstraints | nindent 4 }}
    {{- else }}
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- include "outbox-tailer.selector" . | nindent 10 }}
    {{- end }}
  {{- end }}
  containers:
    - name: {{ .component }}
      image: {{ printf "%s:%s" $image.repository ($image.tag | default .root.Chart.AppVersion) | quote }}
      imagePullPolicy: {{ $image.pullPolicy }}
      {{- $init := list "init" "--worker-role" $s.workerRole "--json" }}
      {{- /* The streams of a database share one schema, and this release replaces the workers of all of them. */}}
      {{- range (include "outbox-tailer.streams" .root | fromJson).streams }}
      {{- if and (ne .name $s.name) (eq .host $s.host) (eq .database $s.database) }}{{ $init = concat $init (list "--also-upgrade" .slot) }}{{ end }}
      {{- end }}
      {{- $command := ternary (concat $init ($s.init.args | default list)) (list "run") $isJob }}
      {{- if and (eq .component "command") (not .args) }}{{ $command = toStrings .root.Values.command.args }}{{ end }}
      args: {{ concat (list "--config" "/etc/outbox-tailer/outbox-tailer.toml") (.args | default (concat (list "--log-format" "json") $command)) | toJson }}
      {{- with $s.env }}
      env:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if not $isJob }}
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
      {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        {{- toYaml $s.resources | nindent 8 }}
      securityContext:
        {{- $restricted := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
        {{- mergeOverwrite $restricted ($s.securityContext | default dict) | toYaml | nindent 8 }}
      # Secrets are mounted as directories, because a subPath would not see a rotated password.
      volumeMounts:
        - { name: config, mountPath: /etc/outbox-tailer, readOnly: true }
        {{- if $needsTmp }}
        - { name: outbox-tailer-tmp, mountPath: /tmp }
        {{- end }}
        {{- if $loginSecret }}
        - { name: {{ $login }}, mountPath: /run/secrets/{{ $login }}, readOnly: true }
        {{- end }}
        {{- range $number, $name := keys $secrets | sortAlpha }}
        - { name: secret-{{ $number }}, mountPath: /run/secrets/{{ $name }}, readOnly: true }
        {{- end }}
        {{- with $s.volumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: config
      downwardAPI:
        items:
          - path: outbox-tailer.toml
            fieldRef: { fieldPath: "metadata.annotations['outbox-tailer/config']" }
    {{- if $needsTmp }}
    - name: outbox-tailer-tmp # for large comparisons with Kafka
      emptyDir: {}
    {{- end }}
    {{- if $loginSecret }}
    - name: {{ $login }}
      secret: { secretName: {{ $loginSecret | quote }}, defaultMode: 288 } # 0440
    {{- end }}
    {{- range $number, $name := keys $secrets | sortAlpha }}
    - name: secret-{{ $number }}
      secret:
        secretName: {{ $name | quote }}
        defaultMode: 288
        items:
          {{- range get $secrets $name }}
          - { key: {{ . | quote }}, path: {{ . | quote }} }
          {{- end }}
    {{- end }}
    {{- with $s.volumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}
