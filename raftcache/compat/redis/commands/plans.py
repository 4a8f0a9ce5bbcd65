"""Plans: the operations that a command submits, and the function that renders its reply."""

from collections.abc import Callable, Sequence
from typing import Protocol

from raftcache.cache.databases import PREFIXES, database_of
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.ops import Get, Inspect, Read, Result, Status, Write
from raftcache.compat.redis.commands.rendering import Rendered, checked, join_chunks
from raftcache.config.limits import Limits
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES


class Caller(Protocol):
    """The client or script that has sent a command, as seen by the command's handler."""

    database: int
    resp3: bool
    in_transaction: bool
    limits: Limits

    def wall(self) -> float:
        """Return the current Unix time in seconds."""

    def random_int(self) -> int:
        """Return a seed for the random numbers of one command."""

    def admit(self, name: str, cluster_version: int, keys: Sequence[bytes], reads: bool) -> None:
        """Raise ``RedisError`` if the command must be rejected or redirected.

        ``cluster_version`` is the version that it requires, and ``reads`` means read-only.
        """


Render = Callable[[Sequence[Result]], Rendered]
"""A function that renders a reply from a command's results, or raises ``RedisError``."""


class OpsPlan:
    """The operations of a simple command, which are batched within a pipeline, and their renderer.

    A ``confined`` command may use undeclared keys. To preserve the order, it is batched only with
    commands for the same group.
    """

    __slots__ = ("confined", "ops", "render")

    def __init__(
        self, ops: tuple[Read | Write, ...], render: Render, confined: bool = False
    ) -> None:
        self.confined = confined
        self.ops = ops
        self.render = render

    def reply(self, results: Sequence[Result]) -> bytes:
        """Render the reply as a single byte string."""
        return join_chunks(self.render(results))

    def with_results(self, results: Sequence[Result]) -> OpsPlan:
        """Return a plan without operations that renders ``results`` when the client is ready."""
        return OpsPlan((), lambda _: self.render(results))


def render_call(results: Sequence[Result]) -> Rendered:
    """Return the already encoded reply in ``results[0]``, or raise ``RedisError``."""
    result = checked(results[0])
    reply = result.value or b""
    if result.status is Status.PRECONDITION_FAILED:
        raise RedisError(reply.decode())
    return reply if len(reply) <= ZERO_COPY_BYTES else (b"", reply, b"")


def stored_key(database: int, key: bytes) -> bytes:
    """Add the database prefix. In database 0, a key with such a prefix is an error."""
    if database:
        return PREFIXES[database] + key
    if other := database_of(key):
        raise RedisError(f"ERR the key prefix \\x00db{other:x}: is reserved for database {other}")
    return key


def check_value(caller: Caller, value: bytes) -> bytes:
    limit = caller.limits.max_value_bytes
    if len(value) > limit:
        raise LimitError(f"ERR value of {len(value)} bytes exceeds max_value_bytes ({limit})")
    return value


def inspect(caller: Caller, key: bytes, *, is_access: bool = False) -> Get | Inspect:
    """Return the operation that reads a key's metadata.

    ``Get`` is faster than ``Inspect``, but its value counts toward a transaction's reply limit.
    """
    return Inspect(key) if caller.in_transaction else Get(key, is_access)
