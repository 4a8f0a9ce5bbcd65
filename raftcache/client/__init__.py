"""The Python client. Applications import its names from ``raftcache``.

The package imports no server code. Each layer imports only those below it:

- ``api``: the public interface.
- ``routing``: node selection, retries and failover.
- ``near``: the near cache.
- ``transport``: connections and I/O.
- ``options``: the arguments of a client. ``errors``: its exceptions. ``stats``: its counters.
"""

from raftcache.client.api.asynchronous import AsyncClient, AsyncNamespace
from raftcache.client.api.blocking import Client, Namespace
from raftcache.client.api.caching import CachedFunction, Uncached
from raftcache.client.api.codecs import Codec
from raftcache.client.api.locks import AsyncLock, Lock
from raftcache.client.api.transactions import AsyncTransaction, Transaction
from raftcache.client.api.watch import AsyncWatch, Changed, Removed, Resync, Watch
from raftcache.client.api.wire import Entry
from raftcache.client.errors import (
    CommandFailed,
    Conflict,
    Error,
    Forbidden,
    InvalidRequest,
    LockLost,
    LockTimeout,
    NotApplied,
    OutcomeUnknown,
    OutOfBounds,
    OutOfMemory,
    PartiallyApplied,
    TooLarge,
    Unavailable,
    Unreachable,
    WrongType,
)
from raftcache.client.stats import Stats

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncNamespace",
    "AsyncTransaction",
    "AsyncWatch",
    "CachedFunction",
    "Changed",
    "Client",
    "Codec",
    "CommandFailed",
    "Conflict",
    "Entry",
    "Error",
    "Forbidden",
    "InvalidRequest",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Namespace",
    "NotApplied",
    "OutOfBounds",
    "OutOfMemory",
    "OutcomeUnknown",
    "PartiallyApplied",
    "Removed",
    "Resync",
    "Stats",
    "TooLarge",
    "Transaction",
    "Unavailable",
    "Uncached",
    "Unreachable",
    "Watch",
    "WrongType",
]
