# Three nodes in Kubernetes, and more by `kubectl scale`. docker/README.md has the commands, also
# that which makes the secret "raftcache".

# The names by which nodes reach each other: raftcache-0.raftcache.
apiVersion: v1
kind: Service
metadata:
  name: raftcache
spec:
  clusterIP: None
  # A node becomes ready only after it has reached others.
  publishNotReadyAddresses: true
  selector: { app: raftcache }
  ports:
    - { name: peer, port: 7000 }
---
# The name for clients: nodes that are ready. Each answers for every key.
apiVersion: v1
kind: Service
metadata:
  name: raftcache-clients
spec:
  selector: { app: raftcache }
  ports:
    - { name: http, port: 8000 }
    - { name: resp, port: 6379 }
    - { name: memcached, port: 11211 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftcache
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: raftcache }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftcache
spec:
  serviceName: raftcache
  replicas: 3
  # No node is ready alone. Updates still go one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: raftcache }
  template:
    metadata:
      labels: { app: raftcache }
    spec:
      # These would be variables that begin with RAFTCACHE_, and are no settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: raftcache }
      containers:
        - name: raftcache
          # Built from docker/Dockerfile: say where you have put it.
          image: raftcache
          imagePullPolicy: IfNotPresent
          env:
            - name: RAFTCACHE_NODE
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: RAFTCACHE_ADDRESS
              value: "$(RAFTCACHE_NODE).raftcache:7000/$(RAFTCACHE_NODE).raftcache:8000\
                /$(RAFTCACHE_NODE).raftcache:6379/$(RAFTCACHE_NODE).raftcache:11211"
            # These begin the cluster, and all further pods join it: the list stays as it is.
            - name: RAFTCACHE_MEMBERS
              value: >-
                raftcache-0=raftcache-0.raftcache:7000/raftcache-0.raftcache:8000,
                raftcache-1=raftcache-1.raftcache:7000/raftcache-1.raftcache:8000,
                raftcache-2=raftcache-2.raftcache:7000/raftcache-2.raftcache:8000
            - name: RAFTCACHE_MAX_MEMORY
              value: 256mb
            - name: RAFTCACHE_SECRET
              valueFrom:
                secretKeyRef: { name: raftcache, key: secret }
            - name: RAFTCACHE_PASSWORD
              valueFrom:
                secretKeyRef: { name: raftcache, key: password }
          ports:
            - { name: peer, containerPort: 7000 }
            - { name: http, containerPort: 8000 }
            - { name: resp, containerPort: 6379 }
            - { name: memcached, containerPort: 11211 }
          # A node reads its data before it listens.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: { cpu: 250m, memory: 512Mi }
            limits: { memory: 512Mi }
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
