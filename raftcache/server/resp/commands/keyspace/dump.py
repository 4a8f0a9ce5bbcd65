"""``DUMP`` and ``RESTORE``, which use the same RDB encoding as Redis (see the ``rdb`` package)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftcache.cache.commands.arguments import SYNTAX, expiry, integer_argument
from raftcache.cache.commands.spec import ONE_KEY, WRITE, CommandSpec
from raftcache.cache.engine.draft import Workspace
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Condition, Export, Get, Import, Match, Result, Set, Status
from raftcache.cache.types.collection import pack, unpack
from raftcache.server.resp.plans import Job, JobBudget, OpsPlan, Plan
from raftcache.server.resp.rdb.payload import (
    STRING,
    STRING_WORK,
    PayloadReader,
    check_footer,
    dump_string,
)
from raftcache.server.resp.rdb.values import dump_collection, read_collection
from raftcache.server.resp.replies import (
    NULL,
    OK,
    ZERO_COPY_BYTES,
    RedisError,
    Rendered,
    bulk,
    checked,
    checked_any_type,
    error,
)
from raftcache.server.resp.session import Session

_command = partial(CommandSpec, "generic")
SMALL_BYTES: Final = 4096
MAX_EXPANSION_FACTOR: Final = 8
"""Thresholds above which a ``RESTORE`` payload is too expensive to decode as soon as the command is
dispatched.

Such a command becomes a ``RestoreJob``, which runs alone instead of in a pipeline's batch. This
applies to:

- A string whose decoded size exceeds both ``SMALL_BYTES`` and ``MAX_EXPANSION_FACTOR`` times its
  encoded size.
- A collection whose payload exceeds ``SMALL_BYTES``, expands by more than ``MAX_EXPANSION_FACTOR``,
  or has more than one element per 2 bytes.
"""
_BUSY_KEY: Final = "BUSYKEY Target key name already exists."


@_command("dump", 2, "readonly", keys_at=ONE_KEY, summary="Serializes the value of a key.")
def dump(session: Session, args: list[bytes]) -> Plan:
    resp3 = session.resp3

    def render(results: Sequence[Result]) -> Rendered:
        result = checked_any_type(results[0])
        if result.value is None:
            return NULL[resp3]
        if result.status is Status.WRONG_TYPE:
            return bulk(dump_collection(unpack(result.value)))
        head, value, tail = dump_string(result.value)
        chunks = b"$%d\r\n%b" % (len(head) + len(value) + len(tail), head), value, tail + b"\r\n"
        return chunks if len(value) > ZERO_COPY_BYTES else b"".join(chunks)

    return OpsPlan((Export(args[1]),), render)


@_command(
    "restore",
    -4,
    WRITE,
    keys_at=ONE_KEY,
    values=3,
    key_flags="OW update",
    acl="+dangerous",
    summary="Creates a key from a serialized value.",
)
def restore(session: Session, args: list[bytes]) -> Plan:
    """Handle ``RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ count]``.

    ``IDLETIME`` and ``FREQ`` are validated but ignored, because access times are not stored.
    """
    replace, absolute = _parse_options(args[4:])
    key, payload, backend = args[1], args[3], session.backend
    condition, max_bytes = (
        None if replace else Condition(Match.ABSENT),
        backend.limits.max_value_bytes,
    )

    def write(max_bytes: int, budget: JobBudget) -> Set | Import:
        reader = PayloadReader(payload, max_bytes, budget.spend)
        if reader.format == STRING:
            value = reader.packed().value()
            return Set(key, value, ttl_ms=ttl_ms, condition=condition, at_ms=at_ms)
        return Import(key, pack(read_collection(reader)), ttl_ms, condition, at_ms=at_ms)

    try:
        ttl_ms, at_ms = integer_argument(args[2]), 0
        if ttl_ms < 0:
            raise RedisError("ERR Invalid TTL value, must be >= 0")
        check_footer(payload)
        if ttl_ms:
            ttl_ms, at_ms = expiry(ttl_ms, absolute, "restore", backend.service.wall())
        reader = PayloadReader(payload, max_bytes)
        if reader.format == STRING:
            string = reader.packed()
            if string.size <= max(SMALL_BYTES, MAX_EXPANSION_FACTOR * len(string.data)):
                return OpsPlan((write(max_bytes, JobBudget(max_bytes)),), _render_restore)
        elif len(payload) <= SMALL_BYTES:
            inline_limit = min(max_bytes, MAX_EXPANSION_FACTOR * len(payload))
            with suppress(RedisError):  # the job reports the error, if it is a real one
                return OpsPlan(
                    (write(inline_limit, JobBudget(len(payload) * STRING_WORK // 2)),),
                    _render_restore,
                )
        return RestoreJob(key, partial(write, max_bytes), replace=replace)
    except RedisError as exc:
        if replace or isinstance(exc, LimitError):
            raise
        return OpsPlan((Get(key),), partial(_raise_busy_or, exc))


def _render_restore(results: Sequence[Result]) -> bytes:
    if checked(results[0]).status is Status.PRECONDITION_FAILED:
        raise RedisError(_BUSY_KEY)
    return OK


class RestoreJob(Job):
    """A ``RESTORE`` command whose payload may be expensive to decode.

    Decoding is postponed until the command runs. Otherwise, a pipeline or transaction with
    thousands of such commands would decode all of their payloads at once.

    Args:
        write: A function that decodes the payload and returns the write operation.
    """

    def __init__(
        self, key: bytes, write: Callable[[JobBudget], Set | Import], *, replace: bool
    ) -> None:
        super().__init__([key])
        self._key = key
        self._write = write
        self._replace = replace

    def run(self, state: Workspace, budget: JobBudget) -> bytes:
        (found,) = state.run([Get(self._key)])
        try:
            if found.value is not None and not self._replace:
                raise RedisError(_BUSY_KEY)
            return _render_restore(state.run([self._write(budget)]))
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))


def _raise_busy_or(exc: RedisError, results: Sequence[Result]) -> bytes:
    """Raise ``BUSYKEY`` if the key exists, which takes precedence, and ``exc`` otherwise."""
    raise exc if checked_any_type(results[0]).value is None else RedisError(_BUSY_KEY)


def _parse_options(args: Sequence[bytes]) -> tuple[bool, bool]:
    """Validate the options, and return whether ``REPLACE`` and ``ABSTTL`` are present."""
    seen: set[bytes] = set()
    rest = iter(args)
    for arg in rest:
        option = arg.upper()
        seen.add(option)
        if option in (b"REPLACE", b"ABSTTL"):
            continue
        number = next(rest, None) if option in (b"IDLETIME", b"FREQ") else None
        if number is None or {b"IDLETIME", b"FREQ"} <= seen:
            raise RedisError(SYNTAX)
        if option == b"IDLETIME" and integer_argument(number) < 0:
            raise RedisError("ERR Invalid IDLETIME value, must be >= 0")
        if option == b"FREQ" and not 0 <= integer_argument(number) <= 255:
            raise RedisError("ERR Invalid FREQ value, must be >= 0 and <= 255")
    return b"REPLACE" in seen, b"ABSTTL" in seen
