"""Client-side interface of the system under test: its nodes and supported operations.

Simulated and real clusters implement the same interface.
"""

from collections.abc import Mapping
from typing import Any, Final, Protocol

OPERATIONS: Final = (
    "get",
    "stale",
    "set",
    "ttl",
    "cas",
    "incr",
    "del",
    "txn",
    "append",
    "batch",
    "order",
    "no-evict",
    "commands",
)
"""Client operations and capabilities. A system may support only some of them.

====== ================== =========================================================================
name   arguments          result
====== ================== =========================================================================
get    ()                 the value as text, or None if the key is absent; linearizable
stale  (max_staleness_ms) like ``get``, but the value may be stale within the bound
set    (value)            whether the key was absent, or None if the system does not report it
ttl    (value, ttl_ms)    like ``set``, with a TTL; recorded as ``set``
cas    (expected, new)    whether the value was ``expected`` (None if absent) and is now ``new``
incr   (by)               the new number; an absent key counts as 0
del    ()                 whether the key existed, or None if the system does not report it
txn    (micro_op, ...)    an atomic transaction; a list with the result of each micro-operation.
                          ``["get", k]`` returns the value and ``["incr", k, by]`` the number;
                          ``["set", k, v]``, ``["append", k, v]`` and ``["del", k]`` return None.
                          The operation's key is a hash tag that each ``k`` has, as in ``{tag}a``.
                          ``append`` treats an absent key as ""
batch  (part, ...)        several get, set, incr and del operations in one message, not atomic.
                          A part is (name, key, arguments). Returns a list with the result of each
                          part, or the exception that the part would have raised on its own
====== ================== =========================================================================

The arguments of ``commands`` are Redis collection commands (see ``checkers.collections``), each a
tuple of strings. They are executed atomically, and the result lists their replies.

The remaining items are capabilities:

- ``append``: ``txn`` may contain ``append``.
- ``order``: operations of a batch on the same key are applied in order.
- ``no-evict``: keys with the prefix ``kept`` are never evicted.

Keys and values are text. No value is written to the same key twice, except by ``incr``.
"""


class Rejected(Exception):  # noqa: N818  (an outcome, not an error)
    """The operation was not applied and never will be (Jepsen's ``:fail``)."""


class StorageFull(Rejected):
    """The operation was not applied because disks are full."""


class OutcomeUnknown(Exception):  # noqa: N818
    """The operation may have been applied, or may still be applied (Jepsen's ``:info``)."""


class RequestTimeout(OutcomeUnknown):
    """The node did not reply to a pipeline of ``requests`` requests within ``seconds``."""

    def __init__(self, seconds: float, requests: int) -> None:
        super().__init__("request timed out")
        self.seconds = seconds
        self.requests = requests


class Client(Protocol):
    """Client of one node, used by one worker for one operation at a time."""

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        """Execute one of ``OPERATIONS`` and return its result.

        The call ends within about ``timeout_s`` seconds, however the node behaves. The client
        connects on demand, including after an error. After an unknown outcome, it must never
        mistake a late reply for the reply to the next request.

        Raises:
            Rejected: The operation was not applied, for example because the connection could not be
                established.
            OutcomeUnknown: The operation may have been applied.
            ValueError: The reply violates the protocol, which fails the test.
        """
        ...

    async def close(self) -> None:
        """Close the connection without raising an exception."""
        ...


class Target(Protocol):
    """The cluster under test, as the test clients access it."""

    @property
    def nodes(self) -> tuple[str, ...]: ...

    operations: frozenset[str]
    """The entries of ``OPERATIONS`` that the cluster supports."""
    protocols: tuple[str, ...]
    """Names of the client protocols that the cluster serves. Each test client uses one of them."""
    staleness_ms: Mapping[str, tuple[int, ...]]
    """The ``max_staleness`` values that clients can use, by protocol."""

    def supports(self, protocol: str, op: str) -> bool: ...

    def connect(self, node: str, protocol: str) -> Client:
        """Create a client for ``node``. The client connects on first use."""
        ...

    def evicts(self, key: str) -> bool:
        """Return whether ``key`` is in a group whose memory the test fills."""
        ...
