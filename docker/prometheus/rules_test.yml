# promtool test rules docker/prometheus/rules_test.yml
rule_files:
  - rules.yml

evaluation_interval: 5s

tests:
  - name: healthy cluster
    interval: 5s
    input_series:
      - { series: 'up{job="raftcache", instance="n1"}', values: "1x40" }
      - { series: 'raftcache_ready{job="raftcache", instance="n1"}', values: "1x40" }
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n1", group="0"}', values: "1x40" }
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n2", group="0"}', values: "0x40" }
      - { series: 'raftcache_group_elections_total{job="raftcache", instance="n1", group="0"}', values: "1x40" }
      - series: 'raftcache_group_proposed_operations_total{job="raftcache", instance="n1", group="0", outcome="unknown"}'
        values: "2x40"
      - series: 'raftcache_auth_failures_total{job="raftcache", instance="n1", protocol="http"}'
        values: "0x20 1x20"
    alert_rule_test:
      - { eval_time: 3m, alertname: RaftcacheNodeDown }
      - { eval_time: 3m, alertname: RaftcacheNodeNotReady }
      - { eval_time: 3m, alertname: RaftcacheGroupWithoutLeader }
      - { eval_time: 3m, alertname: RaftcacheMultipleLeaders }
      - { eval_time: 3m, alertname: RaftcacheReplicaLagging }
      - { eval_time: 3m, alertname: RaftcacheFrequentElections }
      - { eval_time: 3m, alertname: RaftcacheUnknownOutcomes }
      - { eval_time: 3m, alertname: RaftcacheAuthFailures }
      - { eval_time: 3m, alertname: RaftcacheClusterDown }
      - { eval_time: 3m, alertname: RaftcacheCriticalProblem }
      - { eval_time: 3m, alertname: RaftcacheUnhealthy }
      - { eval_time: 3m, alertname: RaftcacheWarning }
      - { eval_time: 3m, alertname: RaftcacheFailedRequests }

  - name: the cache is far too small
    interval: 1m
    input_series:
      - { series: 'raftcache_group_evictions_total{job="raftcache", instance="n1", group="0"}', values: "0+1000x30" }
      - { series: 'raftcache_group_keys{job="raftcache", instance="n1", group="0"}', values: "1000x30" }
    alert_rule_test:
      - { eval_time: 10m, alertname: RaftcacheHighEvictionRate }
      - eval_time: 20m
        alertname: RaftcacheHighEvictionRate
        exp_alerts:
          - exp_labels: { severity: warning, group: "0" }
            exp_annotations:
              summary: "Group 0 evicts more keys in 5 minutes than it holds"
              description: "Keys may be evicted before they are read again. If the hit rate is too low, add memory or nodes."

  - name: leader node fails
    interval: 5s
    input_series:
      - { series: 'up{job="raftcache", instance="n1"}', values: "1x5 0x40" }
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n1", group="0"}', values: "1x5 stale" }
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n2", group="0"}', values: "0x40" }
      - { series: 'raftcache_ready{job="raftcache", instance="n2"}', values: "1x5 0x40" }
    alert_rule_test:
      - { eval_time: 30s, alertname: RaftcacheNodeDown }
      - eval_time: 60s
        alertname: RaftcacheNodeDown
        exp_alerts:
          - exp_labels: { job: raftcache, instance: n1, severity: warning }
            exp_annotations:
              summary: "Node n1 is down"
              description: "Prometheus cannot scrape the node. Groups with a replica on it have reduced fault tolerance."
      - eval_time: 70s
        alertname: RaftcacheGroupWithoutLeader
        exp_alerts:
          - exp_labels: { group: "0", severity: critical }
            exp_annotations:
              summary: "Group 0 has no leader"
              description: "Writes and linearizable reads are unavailable for its keys. A majority of its replicas must be running and connected."
      - eval_time: 70s
        alertname: RaftcacheNodeNotReady
        exp_alerts:
          - exp_labels: { job: raftcache, instance: n2, severity: warning }
            exp_annotations:
              summary: "Node n2 is not ready"
              description: "One of its groups has no leader, or a replica has not caught up. The node may be partitioned or recovering."

  - name: multiple leaders and a lagging replica
    interval: 5s
    input_series:
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n1", group="1"}', values: "1x40" }
      - { series: 'raftcache_group_is_leader{job="raftcache", instance="n2", group="1"}', values: "1x40" }
      - { series: 'raftcache_problems{job="raftcache", instance="n1", code="replica-lagging", member="n3"}', values: "1x40" }
    alert_rule_test:
      - eval_time: 60s
        alertname: RaftcacheMultipleLeaders
        exp_alerts:
          - exp_labels: { group: "1", severity: critical }
            exp_annotations:
              summary: "Multiple nodes report being the leader of group 1"
              description: "A partitioned leader steps down well before this alert fires. Check whether two clusters have the same labels."
      - eval_time: 60s
        alertname: RaftcacheReplicaLagging
        exp_alerts:
          - exp_labels: { member: n3, severity: warning }
            exp_annotations:
              summary: "Node n3 is several seconds behind a leader"
              description: "The replica cannot keep up with the leader. Check the CPU, disk and network of the node."

  - name: frequent elections
    interval: 5s
    input_series:
      - { series: 'raftcache_group_elections_total{job="raftcache", instance="n1", group="2"}', values: "0+1x40" }
      - series: 'raftcache_group_proposed_operations_total{job="raftcache", instance="n1", group="2", outcome="unknown"}'
        values: "0+5x40"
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

  - name: replicas diverge
    interval: 5s
    input_series:
      - { series: 'raftcache_group_state_mismatches_total{job="raftcache", instance="n1", group="2"}', values: "0x10 1x30" }
    alert_rule_test:
      - { eval_time: 5s, alertname: RaftcacheStateMismatch }
      - eval_time: 3m
        alertname: RaftcacheStateMismatch
        exp_alerts:
          - exp_labels: { group: "2", severity: warning }
            exp_annotations:
              summary: "Replicas of group 2 diverged"
              description: "Clients may have read incorrect data. A replica that differs from the majority is repaired automatically."

  - name: repeated authentication failures
    interval: 5s
    input_series:
      - { series: 'raftcache_auth_failures_total{job="raftcache", instance="n1", protocol="http"}', values: "0+5x40" }
      - { series: 'raftcache_auth_failures_total{job="raftcache", instance="n1", protocol="resp"}', values: "0x40" }
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftcacheAuthFailures
        exp_alerts:
          - exp_labels: { instance: n1, severity: warning }
            exp_annotations:
              summary: "High rate of authentication failures on node n1"
              description: "A client is using an outdated password, or a brute-force attack is in progress. The node log lists the source addresses."

  - name: the pods of one of two releases are pending
    interval: 15s
    input_series:
      - series: 'up{job="raftcache", namespace="shop", service="a", instance="a-0"}'
        values: "1x4 stale"
      - series: 'up{job="raftcache", namespace="shop", service="b", instance="b-0"}'
        values: "1x40"
      - series: 'raftcache_group_is_leader{job="raftcache", namespace="shop", service="a", instance="a-0", group="0"}'
        values: "1x4 stale"
      - series: 'raftcache_group_is_leader{job="raftcache", namespace="shop", service="b", instance="b-0", group="0"}'
        values: "1x40"
    alert_rule_test:
      - { eval_time: 1m, alertname: RaftcacheMultipleLeaders }
      - { eval_time: 90s, alertname: RaftcacheClusterDown }
      - eval_time: 3m
        alertname: RaftcacheClusterDown
        exp_alerts:
          - exp_labels: { namespace: shop, service: a, severity: critical }
            exp_annotations:
              summary: "No node of the cluster is up"
              description: "All nodes are down, or their scrape targets have vanished. If you have removed the cluster, silence this alert for a day."

  - name: all targets have vanished
    interval: 15s
    input_series:
      - series: 'up{job="raftcache", namespace="shop", service="a", instance="a-0"}'
        values: "1x4 stale"
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftcacheClusterDown
        exp_alerts:
          - exp_labels: { namespace: shop, service: a, severity: critical }
            exp_annotations:
              summary: "No node of the cluster is up"
              description: "All nodes are down, or their scrape targets have vanished. If you have removed the cluster, silence this alert for a day."

  - name: there has never been a target
    interval: 15s
    input_series:
      - series: 'raftcache_ready{job="raftcache", namespace="shop", service="a", instance="a-0"}'
        values: "stale"
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftcacheClusterDown
        exp_alerts:
          - exp_labels: { job: raftcache, severity: critical }
            exp_annotations:
              summary: "No node of the cluster is up"
              description: "All nodes are down, or their scrape targets have vanished. If you have removed the cluster, silence this alert for a day."

  - name: all replicas of a group are gone
    interval: 15s
    input_series:
      - series: 'raftcache_memory_group_used_bytes{job="raftcache", instance="n4", group="1"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 1m
        alertname: RaftcacheGroupWithoutLeader
        exp_alerts:
          - exp_labels: { group: "1", severity: critical }
            exp_annotations:
              summary: "Group 1 has no leader"
              description: "Writes and linearizable reads are unavailable for its keys. A majority of its replicas must be running and connected."

  - name: n3 is isolated, and the disks of the others are full and slow
    interval: 15s
    input_series:
      - series: 'raftcache_ready{job="raftcache", instance="n1"}'
        values: "1x40"
      - series: 'raftcache_ready{job="raftcache", instance="n3"}'
        values: "0x40"
      - series: 'raftcache_problems{job="raftcache", instance="n1", code="unreachable", member="n3", severity="warning", unhealthy="true"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n3", code="unreachable", member="n1", severity="warning", unhealthy="true"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n3", code="no-leader", member="", severity="critical", unhealthy="true"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n1", code="disk-full", member="n2", severity="critical", unhealthy="true"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n2", code="disk-full", member="n2", severity="critical", unhealthy="true"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n1", code="disk-slow", member="n1", severity="warning", unhealthy="false"}'
        values: "1x40"
      - series: 'raftcache_problems{job="raftcache", instance="n1", code="slow-node", member="n2", severity="notice", unhealthy="false"}'
        values: "1x40"
    alert_rule_test:
      - eval_time: 1m
        alertname: RaftcacheCriticalProblem
        exp_alerts:
          - exp_labels: { code: disk-full, member: n2, severity: critical }
            exp_annotations:
              summary: "disk-full on n2"
              description: "Requests fail or are at risk. Run raftcache status for the details and the remedy."
      - eval_time: 2m
        alertname: RaftcacheUnhealthy
        exp_alerts:
          - exp_labels: { code: unreachable, member: n3, severity: warning }
            exp_annotations:
              summary: "unreachable on n3"
              description: "The cluster is unhealthy. Run raftcache status for the details and the remedy, and before you stop a node."
      - { eval_time: 2m, alertname: RaftcacheWarning }
      - eval_time: 6m
        alertname: RaftcacheWarning
        exp_alerts:
          - exp_labels: { code: disk-slow, member: n1, severity: warning }
            exp_annotations:
              summary: "disk-slow on n1"
              description: "The cluster is healthy, but needs attention. Run raftcache status for the details and the remedy."

  - name: a burst of failures, and then lasting ones
    interval: 15s
    input_series:
      - series: 'raftcache_failed_requests_total{job="raftcache", instance="n1", protocol="resp"}'
        values: "0x4 500x19 500+25x20"
      - series: 'raftcache_resp_command_duration_seconds_count{job="raftcache", instance="n1", command="set"}'
        values: "0+60x50"
      - series: 'raftcache_request_duration_seconds_count{job="raftcache", instance="n1", operation="get"}'
        values: "0+40x50"
    alert_rule_test:
      - { eval_time: 2m, alertname: RaftcacheFailedRequests }
      - { eval_time: 4m, alertname: RaftcacheFailedRequests }
      - eval_time: 10m
        alertname: RaftcacheFailedRequests
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "25% of requests are failing"
              description: "This covers all protocols. Misses, failed conditions and invalid requests do not count. Run raftcache status for the cause."
