{{- if (.Values.prometheusRule).enabled }}
{{- /* The ServiceMonitor's targets have these labels. */}}
{{- $release := printf "{job=\"raftcache\", namespace=%q, service=\"%s-headless\"" .Release.Namespace (include "raftcache.fullname" .) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raftcache.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "raftcache.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "rules.yml" | replace "{job=\"raftcache\"" $release | nindent 2 }}
{{- end }}
