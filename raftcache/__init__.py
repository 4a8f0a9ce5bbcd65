"""raftcache: a replicated, bounded cache that never lies.

Keys are partitioned over several Raft groups; each group replicates a deterministic cache (LRU and
the like, TTL, versions, exactly-once sessions) through PySyncObj. Every write and every default
read is linearizable; eviction and expiry are part of the replicated state.

Imports point down this list (``make lint`` refuses others):

- ``testing``: real clusters for other people's tests.
- ``cli``: the command ``raftcache``.
- ``node``: puts one node together from the parts below.
- ``server``: the front ends: HTTP and Redis's protocol.
- ``cluster``: finds the group of a key and the group's leader.
- ``storage``: the data directory: logs and snapshots on disk.
- ``raft``: replicates a log of bytes, with PySyncObj.
- ``cache``: the replicated state machine.
- ``native``: the busiest parts in C.
- ``config``: settings.
- ``runtime``: time, randomness, network and disk; the simulator replaces it.
"""

__version__ = "0.1.0"
