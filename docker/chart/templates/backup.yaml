{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- if eq (empty $backup.url) (empty $backup.existingClaim) }}
{{- fail "backup.enabled requires exactly one of backup.url and backup.existingClaim" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftcache.fullname" . }}-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "raftcache.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A hung Job would prevent all later ones. `helm upgrade --reuse-values` omits new defaults.
      activeDeadlineSeconds: {{ $backup.activeDeadlineSeconds | default 82800 | int }}
      template:
        metadata:
          labels: {{- include "raftcache.releaseLabels" . | nindent 12 }}
          annotations: {{- include "raftcache.jobAnnotations" . | nindent 12 }}
        spec:
          {{- include "raftcache.podSpec" . | nindent 10 }}
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ . | quote }}
          {{- end }}
          restartPolicy: Never
          containers:
            - {{ include "raftcache.container" . | nindent 14 | trim }}
                - name: PREFIX
                  value: {{ printf "%s/%s" ($backup.url | default "/backups" | trimSuffix "/") (include "raftcache.fullname" .) | quote }}
              {{- with $backup.envSecret }}
              envFrom: [{ secretRef: { name: {{ . }} } }]
              {{- end }}
              command: [sh, -c, 'exec raftcache backup "$PREFIX-`date -u +%Y%m%dT%H%M%SZ`.backup"']
              resources: {{- toYaml .Values.jobResources | nindent 16 }}
              volumeMounts:
                - { name: settings, mountPath: /etc/raftcache, readOnly: true }
                {{- if $backup.existingClaim }}
                - { name: backups, mountPath: /backups }
                {{- end }}
          volumes:
            - {{ include "raftcache.configVolume" (list . false) | nindent 14 | trim }}
            {{- with $backup.existingClaim }}
            - { name: backups, persistentVolumeClaim: { claimName: {{ . }} } }
            {{- end }}
{{- end }}
