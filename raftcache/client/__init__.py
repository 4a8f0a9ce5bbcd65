"""The Python client. Applications import its names from ``raftcache``.

The package imports no server code. Members with a leading underscore are private to the package.

- ``blocking``: ``Client`` and ``Namespace``.
- ``asynchronous``: ``AsyncClient`` and ``AsyncNamespace``.
- ``caching``: ``get_or_compute`` and ``cached``. ``key_format``: the keys of a cached function.
  ``introspection``: its annotations, arguments and results.
- ``codecs``: the encoding and compression of values.
- ``transactions``: optimistic transactions.
- ``locks``: locks with fencing tokens.
- ``watch``: streams of key changes.
- ``operations``: the operations on keys.
- ``near``: the near cache, without I/O. ``near_listener``: the thread that receives its
  revocations.
- ``fast_path``: the first attempt of a ``get`` or ``set``.
- ``dispatcher``: the entry point of requests.
- ``pool``: discovery, the connection pool and other state that requests share.
- ``budget``: the token bucket for retries and new connections.
- ``routes``: the slot map, which selects the node for a request.
- ``call``: failover, hedging and outages. ``subtasks``: overlapping attempts in one thread.
- ``request``: requests, and what a response proves about their outcome.
- ``connection``: HTTP/1.1 on a non-blocking socket. ``tls``: its encryption.
- ``drivers``, ``asyncio_driver``: waiting in a thread or in an asyncio task.
- ``threads``: background threads, also under gevent and eventlet.
- ``options``: the arguments of a client. ``credentials``: its password and TLS files.
- ``errors``: the exceptions. ``stats``: the counters. ``tracing``: OpenTelemetry spans.
"""

from raftcache.client.asynchronous import AsyncClient, AsyncNamespace
from raftcache.client.blocking import Client, Namespace
from raftcache.client.caching import CachedFunction, Uncached
from raftcache.client.codecs import Codec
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
    OutOfMemory,
    PartiallyApplied,
    TooLarge,
    Unavailable,
    Unreachable,
    WrongType,
)
from raftcache.client.locks import AsyncLock, Lock
from raftcache.client.operations import Entry
from raftcache.client.stats import Stats
from raftcache.client.transactions import AsyncTransaction, Transaction
from raftcache.client.watch import AsyncWatch, Changed, Removed, Resync, Watch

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
