# Alerting rules for raftcache. rules_test.yml has a unit test for each alert, and the Alerts
# section of docs/operate/monitoring.md has the runbook.
groups:
  - name: raftcache
    rules:
      - alert: RaftcacheNodeDown
        expr: up{job="raftcache"} == 0
        for: 15s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is down"
          description: "Prometheus cannot scrape the node. Groups with a replica on it have reduced fault tolerance."

      - alert: RaftcacheNodeNotReady
        expr: raftcache_ready == 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is not ready"
          description: "One of its groups has no leader, or a replica has not caught up. The node may be partitioned or recovering."

      - alert: RaftcacheGroupWithoutLeader
        expr: sum by (group) (raftcache_group_is_leader) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} has no leader"
          description: "Writes and linearizable reads are unavailable for its keys. A majority of its replicas must be running and connected."

      - alert: RaftcacheMultipleLeaders
        expr: sum by (group) (raftcache_group_is_leader) > 1
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Multiple nodes report being the leader of group {{ $labels.group }}"
          description: "A partitioned leader steps down well before this alert fires. Check whether two clusters are scraped as one job."

      - alert: RaftcacheReplicaLagging
        expr: raftcache_group_lag_entries > 1000
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is {{ $value }} entries behind in group {{ $labels.group }}"
          description: "The replica cannot keep up with the leader. Check the CPU, disk and network of the node."

      - alert: RaftcacheNodeDegraded
        expr: max by (member, cause) (max_over_time(raftcache_member_degraded[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.member }} is degraded: {{ $labels.cause }}"
          description: "The node gives up its groups if a healthier replica exists, but its own clients may still be delayed. Check its CPU limit, disk and network."

      - alert: RaftcacheDiskFull
        expr: raftcache_group_disk_writable == 0
        for: 5s
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} cannot write group {{ $labels.group }} to disk"
          description: "The disk is full or failing. The group rejects writes if a majority of its replicas is affected."

      - alert: RaftcacheWritesRejected
        expr: sum by (group) (increase(raftcache_group_rejected_writes_total[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} is rejecting writes for lack of memory"
          description: "It is full of keys that cannot be evicted, or one key has outgrown it. Delete keys, raise max_memory or add nodes."

      - alert: RaftcacheGroupNearlyFull
        expr: max by (group) (raftcache_memory_group_nearly_full) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Keys that cannot be evicted leave little memory for group {{ $labels.group }}"
          description: "The group will soon reject writes. Delete keys, raise max_memory or add nodes."

      - alert: RaftcacheHighEvictionRate
        expr: >-
          max by (group) (increase(raftcache_group_evictions_total[5m]))
          > max by (group) (raftcache_group_keys)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} evicts more keys in 5 minutes than it holds"
          description: "Keys may be evicted before they are read again. If the hit rate is too low, raise max_memory or add nodes."

      # A healthy full node is close to its limit, so a lower threshold would always fire.
      - alert: RaftcacheMemoryAboveBound
        expr: process_resident_memory_bytes > (raftcache_memory_resident_bound_bytes > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} exceeds its memory limit"
          description: "The host may run out of memory and kill the process. Check for very large commands and scripts."

      - alert: RaftcacheReplicaStopped
        expr: raftcache_cluster_stopped_replicas > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} has a stopped replica"
          description: "The replica has not been repaired. Run raftcache status for the group, log entry and cause."

      - alert: RaftcacheStateMismatch
        expr: sum by (group) (increase(raftcache_group_state_mismatches_total[30m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Replicas of group {{ $labels.group }} diverged"
          description: "Clients may have read incorrect data. A replica that differs from the majority is repaired automatically."

      - alert: RaftcacheStateConflict
        expr: max by (group) (raftcache_group_state_conflict) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Replicas of group {{ $labels.group }} have diverged and no state has a majority"
          description: "Automatic repair is not possible. Clients may read incorrect data."

      - alert: RaftcacheReleasesDiffer
        expr: max(raftcache_cluster_differing_releases) > 0
        labels: { severity: critical }
        annotations:
          summary: "Releases have computed different states"
          description: "Clients may read incorrect data until you roll back the upgraded nodes."

      - alert: RaftcacheRebalanceBlocked
        expr: max(raftcache_cluster_rebalance_blocked) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Rebalancing is blocked"
          description: "Replicas must move because a node is leaving or dead, or a group is under-replicated. Run raftcache status for the blocking reason."

      - alert: RaftcacheUnderReplicated
        expr: min(raftcache_cluster_groups_under_replicated) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Under-replicated groups: {{ $value }}"
          description: "These groups have fewer live, caught-up replicas than the replication factor. Do not stop another node."

      - alert: RaftcacheSettingsPending
        expr: raftcache_cluster_pending_settings > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} has settings that are not in effect"
          description: "Cluster-wide settings take effect only when a majority of members agrees on them. Run raftcache status to list them."

      - alert: RaftcacheFrequentElections
        expr: sum by (group) (increase(raftcache_group_elections_total[10m])) > 10
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} has frequent leader elections"
          description: "Likely causes are overloaded nodes and packet loss. The group is briefly unavailable during each election."

      - alert: RaftcacheUnknownOutcomes
        expr: sum by (group) (rate(raftcache_group_proposed_operations_total{outcome="unknown"}[5m])) > 0.1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Writes to group {{ $labels.group }} are ending with an unknown outcome"
          description: "Leaders are failing or being partitioned while writes are in flight."

      - alert: RaftcacheServerErrors
        expr: >-
          sum(rate(raftcache_requests_total{code=~"5.."}[5m]))
          / sum(rate(raftcache_requests_total[5m])) > 0.01
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of HTTP requests are failing with a 5xx status"
          description: "503 means that the request was not applied, for example because there is no leader or capacity. 504 means that the outcome is unknown."

      - alert: RaftcacheWarnings
        expr: raftcache_warnings > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} has a warning about its credentials: {{ $labels.kind }}"
          description: "Run raftcache status for the file or setting. Expired certificates and revocation lists stop all connections that use them."

      - alert: RaftcacheAuthFailures
        expr: sum by (instance) (rate(raftcache_auth_failures_total[5m])) > 0.1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "High rate of authentication failures on node {{ $labels.instance }}"
          description: "A client is using an outdated password, or a brute-force attack is in progress. The node log lists the source addresses."
