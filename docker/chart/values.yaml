# Number of nodes. When you lower it, `helm upgrade` first moves all replicas off the nodes that
# will be removed.
replicaCount: 3

image:
  # Build the image from docker/Dockerfile, push it to your registry, and set its repository here.
  repository: raftcache
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

resources:
  limits:
    # The size of each node. docs/operate/sizing.md shows how much data it holds.
    # Below 512Mi, large requests may not fit. To change it later, see docs/operate/containers.md.
    # To run without a limit, set this to null, and give the size as requests.memory.
    memory: 1Gi
  # The memory request defaults to the limit. The CPU request defaults to 250m per Gi of memory, from
  # 250m to 1. Request 1 for a busy node of any size.
  requests: {}

# Node settings (see docs/reference/configuration.md), except those that the chart manages through
# its other values. A change triggers a rolling restart.
settings:
  # Evicts the least recently used keys, except job queues, locks and sessions (docs/concepts/eviction.md).
  policy: cache-lru

bootstrap:
  # Run `raftcache bootstrap` in a Job during `helm install`. With tools that only run `helm
  # template`, such as Argo CD, set this to false after the first deployment.
  enabled: true

persistence:
  # If false, data is kept in memory only, and a group loses its keys when a majority of its
  # replicas fails at once. If all pods restart together, run `raftcache bootstrap` again, or set
  # settings.fixed_membership.
  enabled: true
  # Defaults to four times the memory limit. Only the size at installation takes effect. To enlarge
  # the volumes later, see docs/operate/containers.md.
  size: ""
  storageClass: ""

auth:
  # Name of a Secret with the keys `secret` (cluster secret) and `password` (client password). If
  # empty, the chart generates random values at installation. Required with tools that only run
  # `helm template`, such as Argo CD.
  existingSecret: ""
  # Name of a Secret whose `users.acl` key defines users in the Redis ACL file format.
  usersSecret: ""

# TLS for client connections. Traffic between nodes always uses TLS.
tls:
  enabled: false
  # Name of a Secret with `tls.crt`, `tls.key` and `ca.crt`, as issued by cert-manager. The
  # certificate must allow server and client authentication, and cover the Service names and
  # `*.SERVICE-headless.NAMESPACE.svc.cluster.local`. If empty, the chart generates a CA and a
  # certificate once, valid for 10 years.
  existingSecret: ""
  # Whether clients must present a certificate signed by the CA: "no", "optional" or "yes".
  authClients: "no"

service:
  type: ClusterIP
  annotations: {}
clusterDomain: cluster.local

podDisruptionBudget:
  enabled: true

# The whenUnsatisfiable policy for spreading pods across zones and hosts: ScheduleAnyway or
# DoNotSchedule.
topologySpread:
  zone: ScheduleAnyway
  hostname: ScheduleAnyway

# ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # Name of a Secret whose `token` key authenticates a metrics-only user. If empty, Prometheus uses
  # the client password.
  tokenSecret: ""

# PrometheusRule with the alerts for this release. It needs the labels that the ServiceMonitor sets.
prometheusRule:
  enabled: false
  labels: {}

# Scheduled backups with a CronJob. File names include a timestamp. Old backups are not deleted.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # Destination. Set exactly one: a PersistentVolumeClaim, or a URL such as s3://bucket/raftcache.
  # S3 needs an image that was built with `--build-arg EXTRAS=s3`.
  existingClaim: ""
  url: ""
  # Name of a Secret whose keys are exposed as environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # Name of an existing ServiceAccount that may write to the bucket (workload identity).
  serviceAccountName: ""
  # A backup that takes longer fails, so that the next one can start. The default is 23 hours.
  activeDeadlineSeconds: 82800

# Resources for the rollout controller and the bootstrap, scale-down and backup Jobs.
jobResources:
  requests: { cpu: 100m, memory: 128Mi }
  limits: { memory: 512Mi }

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }

# Must exceed recovery_grace plus shutdown_grace plus 5 seconds. Without persistence, a terminating
# pod may have to transfer its data to other nodes, and recovery_grace defaults to this value minus
# 20 seconds. Defaults to 60, plus 150 per Gi of the memory limit.
terminationGracePeriodSeconds: null
fullnameOverride: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Unless this has a podAntiAffinity, a pod prefers the host with the fewest pods of the release.
affinity: {}
priorityClassName: ""
