"""The replicated state machine: a bounded cache with versions, expiration and idempotent writes.

Replicas that apply the same log have byte-identical state. Eviction and expiration therefore depend
only on the log: this package reads no clock, uses no source of randomness, never iterates over a
set, and performs no I/O. An operation never raises an exception; it returns an error as its result.

Subpackages (each may import only the subpackages listed below it):

- ``engine``: applies log entries, serves reads, and encodes snapshots.
- ``keyspace``: stored entries, eviction, expiration and iteration.
- ``types``: value types and their containers.

Shared modules:

- ``ops``: operations, results, and ``LogCommand``, the payload of a log entry.
- ``result_views``: names for the fields of a result whose meaning depends on the operation.
- ``command_batch``: encoded batches of operations for one group, and their results.
- ``result_size``: enforces the size limit of results.
- ``memory_errors``: the results and messages for writes that fail for lack of memory.
- ``version_6``, ``version_9``: the rules by which the logs of those cluster versions replay.
- ``databases``: Redis databases, implemented as key prefixes.
- ``errors``: ``RedisError``.

``raftcache.native`` has the entry table, the containers, the batches and shortcuts for common
operations.
"""

from raftcache.cache.engine.snapshot import SnapshotError
from raftcache.cache.engine.state_machine import Machine, SnapshotRestorer

__all__ = ["Machine", "SnapshotError", "SnapshotRestorer"]
