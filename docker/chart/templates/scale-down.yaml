{{- /*
A pod cannot distinguish a restart from a scale-down. Before an upgrade that lowers replicaCount, this
Job therefore removes the surplus nodes from the cluster. If the cluster rejects the removal, the
upgrade fails and no pod is deleted.
*/}}
{{- $name := include "raftcache.fullname" . }}
{{- $currentReplicas := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) | int }}
{{- if gt $currentReplicas (int .Values.replicaCount) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-scale-down
  namespace: {{ .Release.Namespace }}
  labels: {{- include "raftcache.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "raftcache.releaseLabels" . | nindent 8 }}
      annotations: {{- include "raftcache.jobAnnotations" . | nindent 8 }}
    spec:
      {{- include "raftcache.podSpec" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{ include "raftcache.container" . | nindent 10 | trim }}
          command:
            - raftcache
            - remove-node
            - --ignore-missing
            - --wait=86400
            {{- range untilStep (int .Values.replicaCount) $currentReplicas 1 }}
            - {{ $name }}-{{ . }}
            {{- end }}
          resources: {{- toYaml .Values.jobResources | nindent 12 }}
          volumeMounts:
            - { name: settings, mountPath: /etc/raftcache, readOnly: true }
      volumes:
        - {{ include "raftcache.configVolume" (list . false) | nindent 10 | trim }}
{{- end }}
