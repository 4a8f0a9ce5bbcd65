{{- /*
Bootstraps the cluster once, at installation. This is not a post-install hook, because
`helm install --wait` runs hooks only after the pods are ready, which requires this Job.
*/}}
{{- if and .Release.IsInstall .Values.bootstrap.enabled (not (include "raftcache.fixedMembership" .)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftcache.fullname" . | trunc 42 | trimSuffix "-" }}-bootstrap
  namespace: {{ .Release.Namespace }}
  labels: {{- include "raftcache.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{- include "raftcache.releaseLabels" . | nindent 8 }}
      annotations: {{- include "raftcache.jobAnnotations" . | nindent 8 }}
    spec:
      {{- include "raftcache.podSpec" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{ include "raftcache.container" . | nindent 10 | trim }}
          command: [raftcache, bootstrap, --wait=3600]
          resources: {{- toYaml .Values.jobResources | nindent 12 }}
          volumeMounts:
            - { name: settings, mountPath: /etc/raftcache, readOnly: true }
      volumes:
        - {{ include "raftcache.configVolume" (list . false) | nindent 10 | trim }}
{{- end }}
