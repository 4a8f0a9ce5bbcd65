{{/* Name of the StatefulSet and client Service, truncated so that the CronJob name fits in 52 characters. */}}
{{- define "raftcache.fullname" -}}
{{- $default := ternary .Release.Name (printf "%s-raftcache" .Release.Name) (contains "raftcache" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | replace "." "-" | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{/* Fully qualified domain name of the client Service. */}}
{{- define "raftcache.serviceHost" -}}
{{ include "raftcache.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* DNS domain of the pods: the fully qualified name of the headless Service. */}}
{{- define "raftcache.podDomain" -}}
{{ include "raftcache.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "raftcache.authSecretName" -}}
{{ .Values.auth.existingSecret | default (include "raftcache.fullname" .) }}
{{- end }}

{{- define "raftcache.tlsSecretName" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "raftcache.fullname" .)) }}
{{- end }}

{{- define "raftcache.releaseLabels" -}}
app.kubernetes.io/name: raftcache
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftcache.labels" -}}
{{ include "raftcache.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Selector labels. They match node pods but not Job pods. */}}
{{- define "raftcache.selectorLabels" -}}
{{ include "raftcache.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Identifies a revision of the release, also under `helm template`, where its number is always 1. */}}
{{- define "raftcache.release" -}}
{{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 16 }}
{{- end }}

{{/* "true" if settings.fixed_membership is set, otherwise empty. */}}
{{- define "raftcache.fixedMembership" -}}
{{- if has (.Values.settings.fixed_membership | toString | lower) (list "true" "yes" "on" "1") }}true{{ end }}
{{- end }}

{{/* Converts a size setting, such as 1.5gb or a number of bytes, to MB. Defaults to 256. */}}
{{- define "raftcache.megabytes" -}}
{{- $size := . | default "256mb" | toJson | lower }}
{{- $unit := get (dict "" 1 "k" 1024 "m" 1048576 "g" 1073741824 "t" 1099511627776) (regexFind "[kmgt]" $size) }}
{{- divf (mulf (regexFind "[0-9.]+" $size) $unit) 1048576 | ceil | int }}
{{- end }}

{{- define "raftcache.maxMemory" -}}
{{ include "raftcache.megabytes" .Values.settings.max_memory }}
{{- end }}

{{- define "raftcache.gracePeriod" -}}
{{- $given := .Values.terminationGracePeriodSeconds -}}
{{ kindIs "invalid" $given | ternary (div (include "raftcache.maxMemory" .) 1024 | mul 120 | add 120) $given }}
{{- end }}

{{/*
A node's resources. The memory is container_limit in raftcache/config/memory.py. An explicit request
or limit replaces the defaults for that resource, which could contradict it.
*/}}
{{- define "raftcache.resources" -}}
{{- $settings := .Values.settings }}
{{- $size := include "raftcache.maxMemory" . }}
{{- $work := $settings.max_value_bytes | default "8mb" | include "raftcache.megabytes" | mul 16 | max (include "raftcache.megabytes" $settings.max_work_bytes) }}
{{- $memory := add $size (div $size 4) (include "raftcache.megabytes" $settings.max_memory_clients) $work 100 668 | printf "%dMi" }}
{{- $resources := merge (.Values.resources | default dict | deepCopy) (dict "requests" dict "limits" dict) }}
{{- if not (or $resources.requests.memory $resources.limits.memory) }}
{{- $_ := set $resources.requests "memory" $memory }}
{{- $_ := set $resources.limits "memory" $memory }}
{{- end }}
{{- if not (or (hasKey $resources.requests "cpu") $resources.limits.cpu) }}
{{- $_ := set $resources.requests "cpu" (div (mul $size 250) 1024 | max 250 | min 1000 | printf "%dm") }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/* Configuration file shared by all nodes. Values are rendered as strings, like environment variables. */}}
{{- define "raftcache.config" -}}
{{- $name := include "raftcache.fullname" . }}
{{- $domain := include "raftcache.podDomain" . }}
{{- $managed := dict "secret_file" "/etc/raftcache/secret" "password_file" "/etc/raftcache/password" }}
{{- $_ := set $managed (ternary "data_dir" "memory" .Values.persistence.enabled) (ternary "/data" true .Values.persistence.enabled) }}
{{- if .Values.auth.usersSecret }}
{{- $_ := set $managed "users_file" "/etc/raftcache/users.acl" }}
{{- end }}
{{- if .Values.tls.enabled }}
{{- $_ := set $managed "tls_cert_file" "/etc/raftcache/tls.crt" }}
{{- $_ := set $managed "tls_key_file" "/etc/raftcache/tls.key" }}
{{- $_ := set $managed "tls_ca_file" "/etc/raftcache/ca.crt" }}
{{- $_ := set $managed "tls_auth_clients" .Values.tls.authClients }}
{{- else if or .Values.tls.existingSecret (ne .Values.tls.authClients "no") }}
{{- fail "setting tls.existingSecret or tls.authClients requires tls.enabled=true" }}
{{- end }}
{{- $reserved := list "node" "members" "address" "zone" "secret" "password" "data_dir" "memory" "leave_on_stop" "peer_bind" "http_bind" "resp_bind" "memcached_bind" }}
{{- range $key, $_ := .Values.settings }}
{{- if or (hasKey $managed $key) (has $key $reserved) }}
{{- fail (printf "settings.%s is managed by the chart; use the corresponding option in values.yaml" $key) }}
{{- end }}
{{- end }}
{{- if not (or .Values.persistence.enabled (hasKey .Values.settings "recovery_grace")) }}
{{- $_ := set $managed "recovery_grace" (printf "%ds" (max 0 (sub (include "raftcache.gracePeriod" .) 20))) }}
{{- end }}
{{- $hosts := list (printf "%s.%s" $name .Release.Namespace) (printf "%s.%s.svc" $name .Release.Namespace) (printf ".svc.%s" .Values.clusterDomain) }}
{{- $extraHosts := .Values.settings.allowed_hosts | default list }}
{{- $_ := set $managed "allowed_hosts" (concat $hosts (ternary $extraHosts (list $extraHosts) (kindIs "slice" $extraHosts))) }}
{{- range $key, $value := merge $managed .Values.settings }}
{{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
{{- if not (kindIs "string" $value) }}{{ $value = toJson $value }}{{ end }}
{{ $key }} = {{ toJson $value }}
{{- end }}

# Initial members. Additional pods join the existing cluster.
{{- $fixed := not (empty (include "raftcache.fixedMembership" .)) }}
{{- $currentReplicas := dig "spec" "replicas" .Values.replicaCount (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) | int }}
{{- if and $fixed (ne $currentReplicas (int .Values.replicaCount)) }}
{{- fail "replicaCount cannot change while settings.fixed_membership is set" }}
{{- end }}
{{- range until (ternary .Values.replicaCount (min 3 .Values.replicaCount) $fixed | int) }}
{{- $host := printf "%s-%d.%s" $name . $domain }}
[[members]]
id = "{{ $name }}-{{ . }}"
peer = "{{ $host }}:7000"
http = "{{ $host }}:8000"
resp = "{{ $host }}:6379"
memcached = "{{ $host }}:11211"
{{- end }}
{{- end }}

{{/*
Each pod carries its configuration file, so a later release cannot change it. Environment variables
would not do, because a node ignores those with a misspelled name.
*/}}
{{- define "raftcache.configAnnotation" -}}
raftcache/config: | {{- include "raftcache.config" . | trim | nindent 2 }}
{{- end }}

{{/* A Job's template is immutable, so it omits the settings, which only nodes need. */}}
{{- define "raftcache.jobAnnotations" -}}
{{ include "raftcache.configAnnotation" (dict "Release" .Release "Values" (set (omit .Values "settings") "settings" dict)) }}
{{- end }}

{{/* Pod spec fields shared by nodes and Jobs. */}}
{{- define "raftcache.podSpec" -}}
# Service links would inject RAFTCACHE_* environment variables that are not valid settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Container fields shared by nodes and Jobs. Ends with the env list, so that callers can append to it. */}}
{{- define "raftcache.container" -}}
name: raftcache
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
env:
  - { name: RAFTCACHE_CONFIG, value: /etc/raftcache/node.toml }
  # Clear the image defaults, which would override the configuration file.
  - { name: RAFTCACHE_URLS, value: "" }
  - { name: RAFTCACHE_DATA_DIR, value: "" }
{{- end }}

{{/*
Projected volume for /etc/raftcache. Secrets are mounted as files, so that running nodes pick up
changes. Takes a list of the root context and a boolean: true for a node, false for a Job, which
receives only client credentials.
*/}}
{{- define "raftcache.configVolume" -}}
{{- $forNode := last . }}
{{- with first . -}}
name: settings
projected:
  defaultMode: 0440
  sources:
    - downwardAPI:
        items:
          - path: node.toml
            fieldRef: { fieldPath: "metadata.annotations['raftcache/config']" }
    - secret:
        name: {{ include "raftcache.authSecretName" . }}
        items:
          - { key: password, path: password }
          {{- if $forNode }}
          - { key: secret, path: secret }
          {{- end }}
    {{- if and $forNode .Values.auth.usersSecret }}
    - secret:
        name: {{ .Values.auth.usersSecret }}
        items: [{ key: users.acl, path: users.acl }]
    {{- end }}
    {{- if .Values.tls.enabled }}
    - secret:
        name: {{ include "raftcache.tlsSecretName" . }}
        items:
          - { key: tls.crt, path: tls.crt }
          - { key: tls.key, path: tls.key }
          - { key: ca.crt, path: ca.crt }
    {{- end }}
{{- end }}
{{- end }}

{{/*
Probe handler. Takes a list of the root context and the HTTP path. Uses an exec probe when client
certificates are required, because the kubelet cannot present one.
*/}}
{{- define "raftcache.probe" -}}
{{- $tls := (first .).Values.tls }}
{{- if eq $tls.authClients "yes" -}}
exec: { command: [raftcache, ready{{ if eq (last .) "/healthz" }}, --alive{{ end }}] }
{{- else -}}
httpGet: { path: {{ last . }}, port: http, scheme: {{ ternary "HTTPS" "HTTP" $tls.enabled }} }
{{- end }}
timeoutSeconds: 5
{{- end }}
