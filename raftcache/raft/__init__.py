"""Raft consensus: log replication that keeps acknowledged entries if a minority of replicas fails.

This package replicates opaque bytes and has no knowledge of the cache. PySyncObj is the replication
engine, and the other modules supply timers, durability, networking and the features that it lacks.
Every proposal completes as applied, not applied or unknown. Linearizable reads are confirmed by a
quorum. Data from the network is never unpickled. "Raft" with a section or figure number refers to
the paper (Ongaro and Ousterhout, 2014), and "Raft dissertation" to Ongaro's thesis.

Write path, in order:

- ``group``: one replica of a Raft group, with proposals, reads and leadership transfer. It owns the
  components below, which access each other through it.
- ``pysyncobj``: the engine. It counts votes, and appends, replicates, commits and applies entries.
- ``log``: the term, the vote, the entries and pending proposals.
- ``replication``: batching, AppendEntries, flow control and heartbeats.

Other components of a group:

- ``leadership``: elections and leadership transfer.
- ``reads``: reads that bypass the log.
- ``compaction``: log retention and snapshot transfer.
- ``repair``: replicas whose state is lost, has diverged or cannot apply an entry.
- ``reconfiguration``: membership changes.
- ``clock``: the group clock, by which keys expire. It is preserved across leader changes.
- ``interfaces``: the network and state machine interfaces.
- ``options``: timeouts and size limits.

Shared by all groups on a node:

- ``transport``: authenticated peer connections.
- ``messages``: peer messages and their encoding.
- ``member_list``: the cluster membership list.
"""
