{{- /* The rollout controller. See rollout.py. */}}
{{- $nodes := include "raftcache.fullname" . }}
{{- $name := printf "%s-rollout" ($nodes | trunc 44 | trimSuffix "-") }}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "labels" (include "raftcache.labels" . | fromYaml) | toYaml | nindent 2 }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $nodes }}], verbs: [get, patch] }
  - { apiGroups: [""], resources: [pods], verbs: [list, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- $metadata }}
spec:
  # No deadline: the pod is unready for as long as the rollout takes.
  progressDeadlineSeconds: 2147483647
  revisionHistoryLimit: 0
  selector:
    matchLabels: {{- include "raftcache.releaseLabels" . | nindent 6 }}
      app.kubernetes.io/component: rollout
  template:
    metadata:
      labels: {{- include "raftcache.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: rollout
    spec:
      {{- omit (include "raftcache.podSpec" . | fromYaml) "automountServiceAccountToken" | toYaml | nindent 6 }}
      serviceAccountName: {{ $name }}
      containers:
        - {{ omit (include "raftcache.container" . | fromYaml) "env" | toYaml | nindent 10 | trim }}
          command:
            - python
            - -c
            - | {{- .Files.Get "rollout.py" | nindent 14 }}
          args: {{ list .Release.Namespace $nodes (include "raftcache.release" .) (.Values.settings.replication | default 3 | toString) | toJson }}
          readinessProbe:
            httpGet: { port: 8000 }
            periodSeconds: 1
            failureThreshold: 1
            timeoutSeconds: 5
          resources: {{- toYaml .Values.jobResources | nindent 12 }}
      {{- if eq .Values.tls.authClients "yes" }}
          volumeMounts: [{ name: tls, mountPath: /etc/raftcache, readOnly: true }]
      volumes:
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "raftcache.tlsSecretName" . }}
                  items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }]
      {{- end }}
