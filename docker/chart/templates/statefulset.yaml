{{- $host := printf "$(RAFTCACHE_NODE).%s" (include "raftcache.podDomain" .) }}
{{- /* Kubernetes would reject a change to an immutable field only after Helm has applied other objects. */}}
{{- $size := .Values.persistence.size | default (divf (include "raftcache.megabytes" .) 256 | ceil | int | printf "%dGi") }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- if deepEqual .spec.selector.matchLabels (include "raftcache.selectorLabels" $ | fromYaml) }}
{{- if ne .metadata.name (include "raftcache.fullname" $) }}
{{- fail "fullnameOverride cannot change after installation; install a new release and copy the data" }}
{{- end }}
{{- if eq (empty .spec.volumeClaimTemplates) $.Values.persistence.enabled }}
{{- fail "persistence.enabled cannot change after installation; install a new release and copy the data" }}
{{- end }}
{{- range .spec.volumeClaimTemplates }}
{{- if ne (.spec.storageClassName | default "") ($.Values.persistence.storageClass | default "") }}
{{- fail "persistence.storageClass cannot change after installation; install a new release and copy the data" }}
{{- end }}
{{- $size = .spec.resources.requests.storage }}
{{- end }}
{{- end }}
{{- end }}
{{- range $key, $_ := include "raftcache.selectorLabels" . | fromYaml }}
{{- if hasKey $.Values.podLabels $key }}
{{- fail (printf "the label %s is managed by the chart; remove it from podLabels" $key) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "raftcache.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "raftcache.labels" . | nindent 4 }}
  annotations:
    raftcache/release: {{ include "raftcache.release" . | quote }}
spec:
  # The rollout controller owns updateStrategy.
  serviceName: {{ include "raftcache.fullname" . }}-headless
  replicas: {{ .Values.replicaCount }}
  # Start pods in parallel, because a node needs a quorum to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raftcache.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftcache.selectorLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        {{- include "raftcache.configAnnotation" . | nindent 8 }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "raftcache.podSpec" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ include "raftcache.gracePeriod" . }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        # On hosts without a zone label, the scheduler ignores both ScheduleAnyway constraints.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "raftcache.selectorLabels" . | nindent 20 }}
        {{- end }}
      topologySpreadConstraints:
        {{- range $key, $policy := dict "topology.kubernetes.io/zone" .Values.topologySpread.zone "kubernetes.io/hostname" .Values.topologySpread.hostname }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $policy }}
          labelSelector:
            matchLabels: {{- include "raftcache.selectorLabels" $ | nindent 14 }}
        {{- end }}
      containers:
        - {{ include "raftcache.container" . | nindent 10 | trim }}
            - name: RAFTCACHE_NODE
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: RAFTCACHE_ADDRESS
              value: {{ $host }}:7000/{{ $host }}:8000/{{ $host }}:6379/{{ $host }}:11211
            # Kubernetes 1.35 and later copy the zone label from the host. Otherwise this is empty.
            - name: HOST_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            - name: HOST_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - name: RAFTCACHE_ZONE
              value: $(HOST_ZONE)/$(HOST_NAME)
            {{- if hasKey .Values.settings "max_memory" }}
            {{- include "raftcache.checkMaxMemory" . }}
            {{- else }}
            # Some container runtimes hide the cgroup's limit from the node.
            - name: RAFTCACHE_MAX_MEMORY
              valueFrom:
                resourceFieldRef: { resource: {{ include "raftcache.memoryField" . }}.memory }
            {{- end }}
          ports:
            - { name: peer, containerPort: 7000 }
            - { name: http, containerPort: 8000 }
            - { name: resp, containerPort: 6379 }
            - { name: memcached, containerPort: 11211 }
          # A node loads its data before it starts listening, so allow 6 hours.
          startupProbe:
            {{- include "raftcache.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 10800
            terminationGracePeriodSeconds: 10
          livenessProbe:
            {{- include "raftcache.probe" (list . "/healthz") | nindent 12 }}
            failureThreshold: 6
            # A hung node ignores SIGTERM, so the pod's grace period would only delay its restart.
            terminationGracePeriodSeconds: 10
          readinessProbe:
            {{- include "raftcache.probe" (list . "/readyz") | nindent 12 }}
            periodSeconds: 2
          lifecycle:
            # Give the Service time to stop routing new connections to this pod.
            preStop:
              exec: { command: [sleep, "5"] }
          resources: {{- include "raftcache.resources" . | nindent 12 }}
          volumeMounts:
            - { name: settings, mountPath: /etc/raftcache, readOnly: true }
            {{- if .Values.persistence.enabled }}
            - { name: data, mountPath: /data }
            {{- end }}
      volumes:
        - {{ include "raftcache.configVolume" (list . true) | nindent 10 | trim }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ $size | quote }} }
  {{- end }}
