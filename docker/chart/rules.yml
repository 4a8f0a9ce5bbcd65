# Alerting rules for raftcache. docker/prometheus/rules_test.yml has a unit test for each alert, and
# the Alerts section of docs/operate/monitoring.md has the runbook.
#
# The labels namespace and service tell clusters apart, if there are several. Every selector begins
# with the job, to which the Helm chart adds the labels of its release.
groups:
  - name: raftcache
    rules:
      # With service discovery, the targets of pending pods vanish instead of being down.
      - alert: RaftcacheClusterDown
        expr: >-
          group by (namespace, service) (max_over_time(up{job="raftcache"}[1d]))
          unless group by (namespace, service) (up{job="raftcache"} == 1)
          or on () absent(up{job="raftcache"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of the cluster is up"
          description: "All nodes are down, or their scrape targets have vanished. If you have removed the cluster, silence this alert for a day."

      - alert: RaftcacheNodeDown
        expr: up{job="raftcache"} == 0
        for: 15s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is down"
          description: "Prometheus cannot scrape the node. Groups with a replica on it have reduced fault tolerance."

      - alert: RaftcacheNodeNotReady
        expr: raftcache_ready{job="raftcache"} == 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is not ready"
          description: "One of its groups has no leader, or a replica has not caught up. The node may be partitioned or recovering."

      # An isolated node knows no leader, so this does not rely on the problem no-leader. Every node
      # reports the memory of every group, even if all its replicas are down.
      - alert: RaftcacheGroupWithoutLeader
        expr: >-
          group by (namespace, service, group) (
          raftcache_group_is_leader{job="raftcache"} or raftcache_memory_group_used_bytes{job="raftcache"})
          unless group by (namespace, service, group) (raftcache_group_is_leader{job="raftcache"} == 1)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} has no leader"
          description: "Writes and linearizable reads are unavailable for its keys. A majority of its replicas must be running and connected."

      - alert: RaftcacheMultipleLeaders
        expr: sum by (namespace, service, group) (raftcache_group_is_leader{job="raftcache"}) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Multiple nodes report being the leader of group {{ $labels.group }}"
          description: "A partitioned leader steps down well before this alert fires. Check whether two clusters have the same labels."

      - alert: RaftcacheCriticalProblem
        expr: >-
          group by (namespace, service, code, member, group)
          (raftcache_problems{job="raftcache", severity="critical", code!="no-leader"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}{{ with $labels.group }} in group {{ . }}{{ end }}"
          description: "Requests fail or are at risk. Run raftcache status for the details and the remedy."

      # Only ready nodes count, because an isolated node finds all others unreachable.
      - alert: RaftcacheUnhealthy
        expr: >-
          group by (namespace, service, code, member) (
          raftcache_problems{job="raftcache", severity="warning", unhealthy="true", code!~"not-ready|replica-lagging"}
          and on (namespace, service, instance) raftcache_ready{job="raftcache"} == 1)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}"
          description: "The cluster is unhealthy. Run raftcache status for the details and the remedy, and before you stop a node."

      - alert: RaftcacheWarning
        expr: >-
          group by (namespace, service, code, member)
          (max_over_time(raftcache_problems{job="raftcache", severity="warning", unhealthy="false"}[1m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.code }} on {{ $labels.member }}"
          description: "The cluster is healthy, but needs attention. Run raftcache status for the details and the remedy."

      - alert: RaftcacheReplicaLagging
        expr: group by (namespace, service, member) (raftcache_problems{job="raftcache", code="replica-lagging"})
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} is several seconds behind a leader"
          description: "The replica cannot keep up with the leader. Check the CPU, disk and network of the node."

      - alert: RaftcacheHighEvictionRate
        expr: >-
          max by (namespace, service, group) (increase(raftcache_group_evictions_total{job="raftcache"}[5m]))
          > max by (namespace, service, group) (raftcache_group_keys{job="raftcache"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} evicts more keys in 5 minutes than it holds"
          description: "Keys may be evicted before they are read again. If the hit rate is too low, add memory or nodes."

      - alert: RaftcacheStateMismatch
        expr: sum by (namespace, service, group) (increase(raftcache_group_state_mismatches_total{job="raftcache"}[30m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Replicas of group {{ $labels.group }} diverged"
          description: "Clients may have read incorrect data. A replica that differs from the majority is repaired automatically."

      - alert: RaftcacheFrequentElections
        expr: sum by (namespace, service, group) (increase(raftcache_group_elections_total{job="raftcache"}[10m])) > 10
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} has frequent leader elections"
          description: "Likely causes are overloaded nodes and packet loss. The group is briefly unavailable during each election."

      - alert: RaftcacheUnknownOutcomes
        expr: >-
          sum by (namespace, service, group)
          (rate(raftcache_group_proposed_operations_total{job="raftcache", outcome="unknown"}[5m])) > 0.1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Writes to group {{ $labels.group }} are ending with an unknown outcome"
          description: "Leaders are failing or being partitioned while writes are in flight."

      # The wait exceeds the window, so that a single burst, as in an election, raises no alert.
      - alert: RaftcacheFailedRequests
        expr: >-
          sum by (namespace, service) (rate(raftcache_failed_requests_total{job="raftcache"}[2m]))
          / sum by (namespace, service) (
          rate(raftcache_request_duration_seconds_count{job="raftcache"}[2m])
          or rate(raftcache_resp_command_duration_seconds_count{job="raftcache"}[2m])) > 0.01
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests are failing"
          description: "This covers all protocols. Misses, failed conditions and invalid requests do not count. Run raftcache status for the cause."

      - alert: RaftcacheAuthFailures
        expr: sum by (namespace, service, instance) (rate(raftcache_auth_failures_total{job="raftcache"}[5m])) > 0.1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "High rate of authentication failures on node {{ $labels.instance }}"
          description: "A client is using an outdated password, or a brute-force attack is in progress. The node log lists the source addresses."
