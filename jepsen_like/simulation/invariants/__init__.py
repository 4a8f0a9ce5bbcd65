"""Checkers that inspect the internal state of simulated nodes.

- ``raft``: Raft's safety properties.
- ``shadow``: one more state machine per group, which shows what each log entry changes.
- ``state_checker``: every replica agrees with its shadow, and every read with the timeline.
- ``evaluations``: the client operations behind the logged effects.
- ``settings``: each group ends with the settings of a majority.
- ``durability``: acknowledged entries, votes and applied entries are on disk.
- ``paging``: paged-out entries can be read back.
- ``log_acks``: no replica loses an entry that it has acknowledged.
- ``crash_consistency``: a disk that loses power retains everything reported as durable.
- ``rpc_replies``: a restarted node receives no replies to its earlier requests, and a leader
  confirms reads with a quorum.
- ``membership``: voters change one at a time, and every replica move and split completes.
- ``backups``: a leader confirms a backup only if its group has not changed.
- ``commits``: changes are totally ordered across groups, and transaction decisions match the votes.
- ``timeline``: the states of every key over time, against which clients' observations are checked.
- ``freshness``: every read observes a sufficiently recent state, and leases are honored.
- ``at_most_once``: no write is applied more often than clients submitted it.
- ``monotonic_time``: the Unix time that all nodes share never decreases noticeably on any node.
- ``divergence``: state digests differ only after injected corruption, which is repaired.
- ``memory_bound``: writes do not outrun the eviction of near keys.
- ``usage``: the sizes in the usage report match the tables.
"""
