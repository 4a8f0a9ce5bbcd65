"""Plans: the operations that a command submits, and the function that renders its reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from raftcache.cache.databases import PREFIXES, database_of
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.ops import Get, Inspect, Read, Result, Status, Write
from raftcache.compat.redis.commands.rendering import (
    ZERO_COPY_BYTES,
    Rendered,
    checked,
    join_chunks,
)
from raftcache.config.limits import Limits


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
        """Check that this node may run the command ``name`` on ``keys``.

        Args:
            cluster_version: The cluster version that the command requires, or 0.
            reads: Whether the command is read-only.

        Raises:
            RedisError: The command is rejected or redirected.
        """


Render = Callable[[Sequence[Result]], Rendered]
"""A function that renders a reply from a command's results, or raises ``RedisError``."""


class OpsPlan:
    """The plan of a simple command: the operations to submit, and a function that builds the reply
    from their results.

    Most commands have such a plan. The operations of consecutive commands in a pipeline are
    submitted together.

    Args:
        confined: Whether the command may use keys that it does not declare. It is then submitted
            only together with commands for the same group. Otherwise, it could be reordered with
            another command of the pipeline that uses one of those keys.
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
        """Return a plan that submits no operations and builds its reply from the given ``results``.

        This postpones encoding the reply until the client is ready to receive it.
        """
        return OpsPlan((), lambda _: self.render(results))


def render_call(results: Sequence[Result]) -> Rendered:
    """Return the reply that the state machine has already encoded in ``results[0]``.

    Raises:
        RedisError: The command failed.
    """
    result = checked(results[0])
    reply = result.value or b""
    if result.status is Status.PRECONDITION_FAILED:
        raise RedisError(reply.decode())
    return reply if len(reply) <= ZERO_COPY_BYTES else (b"", reply, b"")


def stored_key(database: int, key: bytes) -> bytes:
    """Return ``key`` with the prefix of ``database`` (see ``cache.databases``).

    Raises:
        RedisError: A key in database 0 starts with the prefix of another database.
    """
    if database:
        return PREFIXES[database] + key
    if other := database_of(key):
        raise RedisError(f"ERR the key prefix \\x00db{other:x}: is reserved for database {other}")
    return key


def check_value(caller: Caller, value: bytes) -> bytes:
    """Return ``value`` unchanged, or raise ``LimitError`` if it exceeds ``max_value_bytes``."""
    limit = caller.limits.max_value_bytes
    if len(value) > limit:
        raise LimitError(f"ERR value of {len(value)} bytes exceeds max_value_bytes ({limit})")
    return value


def inspect(caller: Caller, key: bytes) -> Get | Inspect:
    """Return the read operation for a command that needs only the metadata of ``key``, such as
    ``TTL``.

    In a transaction, this is ``Inspect``, because the value that ``Get`` returns would count toward
    the reply size limit. Outside a transaction, it is ``Get``, which is faster.
    """
    return Inspect(key) if caller.in_transaction else Get(key)
