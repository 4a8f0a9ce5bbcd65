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
spec: {{- .Files.Get "rules.yml" | replace "{job=\"raftcache\"" $release | trim | nindent 2 }}
    {{- if .Values.backup.enabled }}
    {{- $cronJob := printf "%s-backup" (include "raftcache.fullname" .) }}
    {{- $jobs := printf "namespace=%q, job_name=~\"%s-[0-9]+\"" .Release.Namespace $cronJob }}
    # These metrics come from kube-state-metrics.
    - name: raftcache-backup
      rules:
        - alert: RaftcacheBackupFailed
          expr: >-
            max by (namespace) (kube_job_status_start_time{ {{- $jobs -}} }
            and on (job_name) kube_job_failed{ {{- $jobs }}, condition="true"} == 1)
            > on () group_left () (max(kube_cronjob_status_last_successful_time{namespace="{{ .Release.Namespace }}", cronjob="{{ $cronJob }}"})
            or vector(0))
          labels: { severity: warning }
          annotations:
            summary: "The latest backup of {{ include "raftcache.fullname" . }} failed"
            description: "Read the log of the failed Job of the CronJob {{ $cronJob }}."
    {{- end }}
{{- end }}
