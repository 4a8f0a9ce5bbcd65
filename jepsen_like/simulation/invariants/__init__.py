"""Checkers that inspect the internal state of simulated nodes.

- ``raft``: Raft's safety properties.
- ``state_checker``: every replica and every reply matches the reference model.
- ``evaluations``: the logged effects of commands equal their replay on the reference model.
- ``durability``: acknowledged entries, votes and applied entries are on disk.
- ``log_acks``: no replica loses an entry that it has acknowledged.
- ``crash_consistency``: a disk that loses power retains everything reported as durable.
- ``rpc_replies``: a restarted node receives no replies to its earlier requests, and a leader
  confirms reads with a quorum.
- ``membership``: voters change one at a time, and every replica move and split completes.
- ``backups``: a leader confirms a backup only if its group has not changed.
- ``commits``: changes are totally ordered across groups, and transaction decisions match the votes.
- ``timeline``: the states of every key over time, against which clients' observations are checked.
- ``read_sets``: the keys that a script has read were all current at one instant of its request.
- ``freshness``: every read observes a sufficiently recent log index.
- ``at_most_once``: no write is applied more often than clients submitted it.
- ``outcomes``: during a single fault, the clients of the other nodes get definite outcomes.
- ``monotonic_time``: the Unix time that all nodes share never decreases noticeably on any node.
- ``divergence``: state digests differ only after injected corruption, which is repaired.
- ``leaks``: without keys and clients, a node holds no more resources than at startup.
- ``census``: counts the objects that a node holds.
"""
