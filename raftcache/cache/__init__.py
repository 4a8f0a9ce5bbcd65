"""The replicated state machine: a bounded cache with versions, expiration and idempotent writes.

Replicas that apply the same log have byte-identical state. Eviction and expiration therefore depend
only on the log: this package reads no clock, draws no random number, never iterates over a set, and
performs no I/O. An operation never raises an exception; it returns an error as its result.

Subpackages, each of which may import only those listed after it:

- ``engine``: applies log entries, serves reads, and encodes snapshots.
- ``commands``: the Redis commands that run inside the state machine.
- ``keyspace``: stored entries, eviction, expiration and iteration.
- ``types``: value types and their containers.

Shared modules:

- ``ops``: every operation and its result, and ``LogCommand``, their form in the log.
- ``command_batch``: the encoded operations of one group, and their results.
- ``result_size``: enforces the size limit of results.
- ``databases``: Redis databases, implemented as key prefixes.
- ``errors``: ``RedisError``.

``raftcache.native`` implements the table, batches and common operations in C.
"""

from raftcache.cache.commands import COMMANDS
from raftcache.cache.engine.snapshot import SnapshotError
from raftcache.cache.engine.state_machine import DUE, Machine, Restoring

__all__ = ["COMMANDS", "DUE", "Machine", "Restoring", "SnapshotError"]
