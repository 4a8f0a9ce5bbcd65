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

{{/* The field of the resources that gives a node's size: "limits", or "requests" without a memory limit. */}}
{{- define "raftcache.memoryField" -}}
{{- $resources := .Values.resources | default dict }}
{{- if ($resources.limits).memory }}limits
{{- else if ($resources.requests).memory }}requests
{{- else }}{{ fail "set resources.limits.memory to the size of each node, such as 1Gi" }}
{{- end }}
{{- end }}

{{/* A node's size in MB, from a Kubernetes quantity such as 1.5Gi, 2G, 2e9 or a number of bytes. */}}
{{- define "raftcache.megabytes" -}}
{{- $field := include "raftcache.memoryField" . }}
{{- $quantity := (get .Values.resources $field).memory | toJson | trimAll "\"" }}
{{- $number := regexFind "^[0-9.]+([eE][+]?[0-9]+)?" $quantity }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "m" 1e-3 }}
{{- $unit := get $units (trimPrefix $number $quantity) }}
{{- if not (and $number $unit) }}
{{- fail (printf "resources.%s.memory is %s; use a unit such as Mi or Gi" $field $quantity) }}
{{- end }}
{{- $megabytes := divf (mulf $number $unit) 1048576 | floor | int }}
{{- if lt $megabytes 256 }}
{{- fail (printf "resources.%s.memory is %s; a node needs at least 256Mi, and 512Mi for large requests" $field $quantity) }}
{{- end }}
{{- $megabytes }}
{{- end }}

{{/* Rejects a settings.max_memory above the node's size. The units of a setting are always binary. */}}
{{- define "raftcache.checkMaxMemory" -}}
{{- $size := .Values.settings.max_memory | toJson | lower }}
{{- $unit := get (dict "" 1 "k" 1024 "m" 1048576 "g" 1073741824 "t" 1099511627776) (regexFind "[kmgt]" $size) }}
{{- $megabytes := divf (mulf (regexFind "[0-9.]+" $size) $unit) 1048576 | floor | int }}
{{- if gt $megabytes (include "raftcache.megabytes" . | int) }}
{{- $field := include "raftcache.memoryField" . }}
{{- fail (printf "settings.max_memory exceeds resources.%s.memory; remove it, and set only resources.%s.memory" $field $field) }}
{{- end }}
{{- end }}

{{/* Outlasts the default recovery_grace, which is 30 s per 192 MB of capacity. */}}
{{- define "raftcache.gracePeriod" -}}
{{- $given := .Values.terminationGracePeriodSeconds -}}
{{- $derived := div (include "raftcache.megabytes" . | mul 150) 1024 | add 60 -}}
{{ kindIs "invalid" $given | ternary $derived $given }}
{{- end }}

{{/* A node's resources. A CPU limit replaces the default CPU request, which could exceed it. */}}
{{- define "raftcache.resources" -}}
{{- $megabytes := include "raftcache.megabytes" . }}
{{- $resources := merge (deepCopy .Values.resources) (dict "requests" dict "limits" dict) }}
{{- if not $resources.requests.memory }}
{{- $_ := set $resources.requests "memory" $resources.limits.memory }}
{{- end }}
{{- if not (or (hasKey $resources.requests "cpu") $resources.limits.cpu) }}
{{- $_ := set $resources.requests "cpu" (div (mul $megabytes 250) 1024 | max 250 | min 1000 | printf "%dm") }}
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
{{- $reserved := list "node" "members" "address" "zone" "secret" "password" "data_dir" "memory" "leave_on_stop" }}
{{- range $key, $_ := .Values.settings }}
{{- if has $key (list "peer_bind" "http_bind" "resp_bind" "memcached_bind") }}
{{- fail (printf "settings.%s is managed by the chart; remove it: pods listen on all their IPv4 and IPv6 addresses" $key) }}
{{- else if or (hasKey $managed $key) (has $key $reserved) }}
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
