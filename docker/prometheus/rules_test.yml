# promtool test rules docker/prometheus/rules_test.yml
rule_files:
  - rules.yml

evaluation_interval: 5s

tests:
  - name: healthy cluster
    interval: 5s
    input_series:
      - { series: 'up{job="raftcache", instance="n1"}', values: "1x40" }
      - { series: 'raftcache_ready{instance="n1"}', values: "1x40" }
      - { series: 'raftcache_cluster_rebalance_blocked{instance="n1"}', values: "0x30 1x10" }
      - { series: 'raftcache_group_is_leader{instance="n1", group="0"}', values: "1x40" }
      - { series: 'raftcache_group_is_leader{instance="n2", group="0"}', values: "0x40" }
      - { series: 'raftcache_group_disk_writable{instance="n1", group="0"}', values: "1x40" }
      - { series: 'raftcache_group_lag_entries{instance="n1", group="0"}', values: "3x40" }
      - { series: 'raftcache_group_elections_total{instance="n1", group="0"}', values: "1x40" }
      - series: 'raftcache_group_proposed_operations_total{instance="n1", group="0", outcome="unknown"}'
        values: "2x40"
      - series: 'raftcache_requests_total{instance="n1", protocol="http", operation="get", code="200"}'
        values: "0+1000x40"
      - series: 'raftcache_requests_total{instance="n1", protocol="http", operation="get", code="503"}'
        values: "0+1x40"
      - series: 'raftcache_auth_failures_total{instance="n1", protocol="http"}'
        values: "0x20 1x20"
      - series: 'raftcache_warnings{instance="n1", kind="expiration"}'
        values: "0x20 1x20"
    alert_rule_test:
      - { eval_time: 3m, alertname: RaftcacheWarnings }
      - { eval_time: 3m, alertname: RaftcacheNodeDown }
      - { eval_time: 3m, alertname: RaftcacheNodeNotReady }
      - { eval_time: 3m, alertname: RaftcacheGroupWithoutLeader }
      - { eval_time: 3m, alertname: RaftcacheMultipleLeaders }
      - { eval_time: 3m, alertname: RaftcacheReplicaLagging }
      - { eval_time: 3m, alertname: RaftcacheDiskFull }
      - { eval_time: 3m, alertname: RaftcacheNodeDegraded }
      - { eval_time: 3m, alertname: RaftcacheRebalanceBlocked }
      - { eval_time: 3m, alertname: RaftcacheUnderReplicated }
      - { eval_time: 3m, alertname: RaftcacheSettingsPending }
      - { eval_time: 3m, alertname: RaftcacheFrequentElections }
      - { eval_time: 3m, alertname: RaftcacheUnknownOutcomes }
      - { eval_time: 3m, alertname: RaftcacheServerErrors }
      - { eval_time: 3m, alertname: RaftcacheAuthFailures }

  - name: rebalancing is blocked after a node failure
    interval: 5s
    input_series:
      - { series: 'raftcache_cluster_rebalance_blocked{instance="n1"}', values: "0x5 1x40" }
      - { series: 'raftcache_cluster_rebalance_blocked{instance="n2"}', values: "0x5 1x40" }
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftcacheRebalanceBlocked
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Rebalancing is blocked"
              description: "Replicas must move because a node is leaving or dead, or a group is under-replicated. Run raftcache status for the blocking reason."

  - name: groups remain under-replicated
    interval: 1m
    input_series:
      - { series: 'raftcache_cluster_groups_under_replicated{instance="n1"}', values: "0 2x10" }
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftcacheUnderReplicated
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Under-replicated groups: 2"
              description: "These groups have fewer live, caught-up replicas than the replication factor. Do not stop another node."

  - name: a queue fills group 1, while group 0 evicts normally
    interval: 1m
    input_series:
      - { series: 'raftcache_memory_group_nearly_full{instance="n4", group="0"}', values: "0x30" }
      - { series: 'raftcache_memory_group_nearly_full{instance="n4", group="1"}', values: "0x5 1x25" }
      - { series: 'raftcache_group_rejected_writes_total{instance="n4", group="0"}', values: "0x30" }
      - { series: 'raftcache_group_rejected_writes_total{instance="n4", group="1"}', values: "0x9 1x20" }
      - { series: 'raftcache_group_evictions_total{instance="n1", group="0"}', values: "0+100x30" }
      - { series: 'raftcache_group_keys{instance="n1", group="0"}', values: "1000x30" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RaftcacheGroupNearlyFull }
      - eval_time: 8m
        alertname: RaftcacheGroupNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, group: "1" }
            exp_annotations:
              summary: "Keys that cannot be evicted leave little memory for group 1"
              description: "The group will soon reject writes. Delete keys, raise max_memory or add nodes."
      - { eval_time: 8m, alertname: RaftcacheWritesRejected }
      - eval_time: 11m
        alertname: RaftcacheWritesRejected
        exp_alerts:
          - exp_labels: { severity: critical, group: "1" }
            exp_annotations:
              summary: "Group 1 is rejecting writes for lack of memory"
              description: "It is full of keys that cannot be evicted, or one key has outgrown it. Delete keys, raise max_memory or add nodes."
      - { eval_time: 20m, alertname: RaftcacheWritesRejected }
      - { eval_time: 25m, alertname: RaftcacheHighEvictionRate }

  - name: the cache is far too small, and one of two full nodes exceeds its memory limit
    interval: 1m
    input_series:
      - { series: 'raftcache_group_evictions_total{instance="n1", group="0"}', values: "0+1000x30" }
      - { series: 'raftcache_group_keys{instance="n1", group="0"}', values: "1000x30" }
      - { series: 'process_resident_memory_bytes{instance="n1"}', values: "90 110x29" }
      - { series: 'process_resident_memory_bytes{instance="n2"}', values: "98x30" }
      - { series: 'raftcache_memory_resident_bound_bytes{instance="n1"}', values: "100x30" }
      - { series: 'raftcache_memory_resident_bound_bytes{instance="n2"}', values: "100x30" }
    alert_rule_test:
      - { eval_time: 10m, alertname: RaftcacheHighEvictionRate }
      - eval_time: 20m
        alertname: RaftcacheHighEvictionRate
        exp_alerts:
          - exp_labels: { severity: warning, group: "0" }
            exp_annotations:
              summary: "Group 0 evicts more keys in 5 minutes than it holds"
              description: "Keys may be evicted before they are read again. If the hit rate is too low, raise max_memory or add nodes."
      - { eval_time: 3m, alertname: RaftcacheMemoryAboveBound }
      - eval_time: 7m
        alertname: RaftcacheMemoryAboveBound
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1 }
            exp_annotations:
              summary: "Node n1 exceeds its memory limit"
              description: "The host may run out of memory and kill the process. Check for very large commands and scripts."

  - name: max_memory differs on one node
    interval: 1m
    input_series:
      - { series: 'raftcache_cluster_pending_settings{instance="n1"}', values: "0 1x20" }
    alert_rule_test:
      - { eval_time: 10m, alertname: RaftcacheSettingsPending }
      - eval_time: 17m
        alertname: RaftcacheSettingsPending
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1 }
            exp_annotations:
              summary: "Node n1 has settings that are not in effect"
              description: "Cluster-wide settings take effect only when a majority of members agrees on them. Run raftcache status to list them."

  - name: leader node fails
    interval: 5s
    input_series:
      - { series: 'up{job="raftcache", instance="n1"}', values: "1x5 0x40" }
      - { series: 'raftcache_group_is_leader{instance="n1", group="0"}', values: "1x5 stale" }
      - { series: 'raftcache_group_is_leader{instance="n2", group="0"}', values: "0x40" }
      - { series: 'raftcache_ready{instance="n2"}', values: "1x5 0x40" }
    alert_rule_test:
      - { eval_time: 30s, alertname: RaftcacheNodeDown }
      - eval_time: 60s
        alertname: RaftcacheNodeDown
        exp_alerts:
          - exp_labels: { job: raftcache, instance: n1, severity: warning }
            exp_annotations:
              summary: "Node n1 is down"
              description: "Prometheus cannot scrape the node. Groups with a replica on it have reduced fault tolerance."
      - eval_time: 60s
        alertname: RaftcacheGroupWithoutLeader
        exp_alerts:
          - exp_labels: { group: "0", severity: critical }
            exp_annotations:
              summary: "Group 0 has no leader"
              description: "Writes and linearizable reads are unavailable for its keys. A majority of its replicas must be running and connected."
      - eval_time: 70s
        alertname: RaftcacheNodeNotReady
        exp_alerts:
          - exp_labels: { instance: n2, severity: warning }
            exp_annotations:
              summary: "Node n2 is not ready"
              description: "One of its groups has no leader, or a replica has not caught up. The node may be partitioned or recovering."

  - name: degraded node
    interval: 5s
    input_series:
      - { series: 'raftcache_member_degraded{instance="n1", member="n2", cause="starved of CPU"}', values: "0x2 1x3 0x40" }
    alert_rule_test:
      - eval_time: 60s
        alertname: RaftcacheNodeDegraded
        exp_alerts:
          - exp_labels: { member: n2, cause: starved of CPU, severity: warning }
            exp_annotations:
              summary: "Node n2 is degraded: starved of CPU"
              description: "The node gives up its groups if a healthier replica exists, but its own clients may still be delayed. Check its CPU limit, disk and network."

  - name: multiple leaders, lagging replica and full disk
    interval: 5s
    input_series:
      - { series: 'raftcache_group_is_leader{instance="n1", group="1"}', values: "1x40" }
      - { series: 'raftcache_group_is_leader{instance="n2", group="1"}', values: "1x40" }
      - { series: 'raftcache_group_lag_entries{instance="n3", group="1"}', values: "5000x40" }
      - { series: 'raftcache_group_disk_writable{instance="n3", group="1"}', values: "1x5 0x40" }
    alert_rule_test:
      - eval_time: 60s
        alertname: RaftcacheMultipleLeaders
        exp_alerts:
          - exp_labels: { group: "1", severity: critical }
            exp_annotations:
              summary: "Multiple nodes report being the leader of group 1"
              description: "A partitioned leader steps down well before this alert fires. Check whether two clusters are scraped as one job."
      - eval_time: 60s
        alertname: RaftcacheReplicaLagging
        exp_alerts:
          - exp_labels: { instance: n3, group: "1", severity: warning }
            exp_annotations:
              summary: "Node n3 is 5000 entries behind in group 1"
              description: "The replica cannot keep up with the leader. Check the CPU, disk and network of the node."
      - eval_time: 60s
        alertname: RaftcacheDiskFull
        exp_alerts:
          - exp_labels: { instance: n3, group: "1", severity: critical }
            exp_annotations:
              summary: "Node n3 cannot write group 1 to disk"
              description: "The disk is full or failing. The group rejects writes if a majority of its replicas is affected."

  - name: frequent elections and failing requests
    interval: 5s
    input_series:
      - { series: 'raftcache_group_elections_total{instance="n1", group="2"}', values: "0+1x40" }
      - series: 'raftcache_group_proposed_operations_total{instance="n1", group="2", outcome="unknown"}'
        values: "0+5x40"
      - series: 'raftcache_requests_total{instance="n1", protocol="http", operation="put", code="200"}'
        values: "0+75x40"
      - series: 'raftcache_requests_total{instance="n1", protocol="http", operation="put", code="504"}'
        values: "0+25x40"
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftcacheFrequentElections
        exp_alerts:
          - exp_labels: { group: "2", severity: warning }
            exp_annotations:
              summary: "Group 2 has frequent leader elections"
              description: "Likely causes are overloaded nodes and packet loss. The group is briefly unavailable during each election."
      - eval_time: 3m
        alertname: RaftcacheUnknownOutcomes
        exp_alerts:
          - exp_labels: { group: "2", severity: warning }
            exp_annotations:
              summary: "Writes to group 2 are ending with an unknown outcome"
              description: "Leaders are failing or being partitioned while writes are in flight."
      - eval_time: 3m
        alertname: RaftcacheServerErrors
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "25% of HTTP requests are failing with a 5xx status"
              description: "503 means that the request was not applied, for example because there is no leader or capacity. 504 means that the outcome is unknown."

  - name: releases differ
    interval: 5s
    input_series:
      - { series: 'raftcache_cluster_differing_releases{instance="n1"}', values: "0x1 2x39" }
    alert_rule_test:
      - { eval_time: 5s, alertname: RaftcacheReleasesDiffer }
      - eval_time: 3m
        alertname: RaftcacheReleasesDiffer
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Releases have computed different states"
              description: "Clients may read incorrect data until you roll back the upgraded nodes."

  - name: replicas diverge
    interval: 5s
    input_series:
      - { series: 'raftcache_cluster_stopped_replicas{instance="n1"}', values: "0x1 1x39" }
      - { series: 'raftcache_group_state_mismatches_total{instance="n1", group="2"}', values: "0x10 1x30" }
      - { series: 'raftcache_group_state_conflict{instance="n1", group="2"}', values: "0x1 1x39" }
    alert_rule_test:
      - { eval_time: 5s, alertname: RaftcacheReplicaStopped }
      - { eval_time: 5s, alertname: RaftcacheStateMismatch }
      - { eval_time: 5s, alertname: RaftcacheStateConflict }
      - eval_time: 3m
        alertname: RaftcacheReplicaStopped
        exp_alerts:
          - exp_labels: { instance: n1, severity: critical }
            exp_annotations:
              summary: "Node n1 has a stopped replica"
              description: "The replica has not been repaired. Run raftcache status for the group, log entry and cause."
      - eval_time: 3m
        alertname: RaftcacheStateMismatch
        exp_alerts:
          - exp_labels: { group: "2", severity: warning }
            exp_annotations:
              summary: "Replicas of group 2 diverged"
              description: "Clients may have read incorrect data. A replica that differs from the majority is repaired automatically."
      - eval_time: 3m
        alertname: RaftcacheStateConflict
        exp_alerts:
          - exp_labels: { group: "2", severity: critical }
            exp_annotations:
              summary: "Replicas of group 2 have diverged and no state has a majority"
              description: "Automatic repair is not possible. Clients may read incorrect data."

  - name: certificate is about to expire
    interval: 5s
    input_series:
      - series: 'raftcache_warnings{instance="n1", kind="expiration"}'
        values: "1x80"
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftcacheWarnings
        exp_alerts:
          - exp_labels: { instance: n1, kind: expiration, severity: warning }
            exp_annotations:
              summary: "Node n1 has a warning about its credentials: expiration"
              description: "Run raftcache status for the file or setting. Expired certificates and revocation lists stop all connections that use them."

  - name: repeated authentication failures
    interval: 5s
    input_series:
      - { series: 'raftcache_auth_failures_total{instance="n1", protocol="http"}', values: "0+5x40" }
      - { series: 'raftcache_auth_failures_total{instance="n1", protocol="resp"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftcacheAuthFailures
        exp_alerts:
          - exp_labels: { instance: n1, severity: warning }
            exp_annotations:
              summary: "High rate of authentication failures on node n1"
              description: "A client is using an outdated password, or a brute-force attack is in progress. The node log lists the source addresses."
