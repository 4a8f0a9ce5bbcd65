"""Raft consensus: log replication that keeps acknowledged entries if a minority of replicas fails.

This package replicates opaque bytes and has no knowledge of the cache. PySyncObj is the replication
engine, and the other modules supply timers, durability, networking and the features that it lacks.
Every proposal completes as applied, not applied or unknown. Linearizable reads are confirmed by a
quorum. Data from the network is never unpickled. "Raft" with a section or figure number refers to
the paper (Ongaro and Ousterhout, 2014), and "Raft dissertation" to Ongaro's thesis.

Write path, in order:

- ``group``: one replica of a Raft group, with proposals, reads and leadership transfer. It owns the
  components below, which access each other through it.
- ``batching``: scheduling of log entries and ReadIndex rounds.
- ``pysyncobj``: the engine. It counts votes, and appends, replicates, commits and applies entries.
- ``log``: in-memory term, vote and entries. ``storage.group_log`` adds persistence.
- ``log_entries``: log entry and snapshot types.
- ``replication``: sending and validating the engine's AppendEntries messages and their replies.
- ``thrifty``: selection of the followers that receive new entries first.
- ``progress``: per-follower flow control and health.
- ``proposals``: pending proposals and their outcomes.

Reads that bypass the log:

- ``read_index``: linearizable reads on the leader, using ReadIndex or a lease.
- ``follower_reads``: linearizable and bounded-staleness reads on followers.

Other components of a group:

- ``election``: election timeouts, PreVote, RequestVote and withholding votes during a lease.
- ``quiescence``: heartbeats of groups that have nothing to replicate.
- ``leadership_transfer``: planned changes of leader, using ``TimeoutNow``.
- ``configuration``: the set of voters.
- ``reconfiguration``: membership changes.
- ``clock``: the group clock, by which keys expire. It is preserved across leader changes.
- ``log_trimming``: retention of in-memory log entries.
- ``snapshot_transfer``: InstallSnapshot, for followers that need compacted entries.
- ``recovery``: recovery of a replica that has lost its persistent state.
- ``fail_stop``: stopping and repairing a replica whose state machine has failed.
- ``apply_record``: a record of the entry being applied, for crash diagnosis.
- ``state_check``: periodic comparison of state digests between replicas.
- ``interfaces``: the network and state machine interfaces.
- ``options``: timeouts and size limits.

Shared by all groups on a node:

- ``transport``: authenticated peer connections.
- ``messages``: peer messages and their encoding.
- ``member_list``: the cluster membership list.
"""
