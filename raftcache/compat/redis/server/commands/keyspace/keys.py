"""Generic key commands that involve several groups or the state of the node."""

from collections.abc import Sequence
from functools import partial

from raftcache.cache.keyspace.ring import halves
from raftcache.cache.ops import (
    ARC_SPLIT,
    Clear,
    Count,
    Delete,
    Get,
    Peek,
    Result,
    RevokeRefreshLeases,
    Status,
)
from raftcache.cache.result_views import KeyRead
from raftcache.compat.redis.commands.arguments import check_flush
from raftcache.compat.redis.commands.keys import render_found_count, sum_replies
from raftcache.compat.redis.commands.spec import (
    ALL_KEYS,
    KEY_OF_SUBCOMMAND,
    MAX_KEYS,
    READ,
    CommandSpec,
)
from raftcache.compat.redis.server.commands.keyspace.scan import delete_all
from raftcache.compat.redis.server.permissions import log_change
from raftcache.compat.redis.server.plans import OpsPlan, Plan, multi_step
from raftcache.compat.redis.server.replies import (
    NULL,
    OK,
    ONE,
    ZERO,
    RedisError,
    bulk,
    checked,
    checked_any_type,
    integer,
)
from raftcache.compat.redis.server.session import Session
from raftcache.native import core

_command = partial(CommandSpec, "generic")


@_command(
    "del",
    -2,
    "write",
    keys_at=ALL_KEYS,
    max_args=MAX_KEYS,
    join=sum_replies,
    key_flags="RM delete",
    native="parse_redis",
    summary="Deletes keys.",
)
@_command(
    "unlink",
    -2,
    "write fast",
    keys_at=ALL_KEYS,
    max_args=MAX_KEYS,
    join=sum_replies,
    key_flags="RM delete",
    native="parse_redis",
    summary="Deletes keys, like DEL.",
)
def delete(session: Session, args: list[bytes]) -> Plan:
    """Outside a transaction, ``transactions.standalone`` makes the deletions atomic."""
    return OpsPlan(tuple(Delete(key) for key in args[1:]), render_found_count)


# -- keyspace-wide commands


@_command("dbsize", 1, READ, summary="Returns the number of keys in the database.")
@multi_step
async def dbsize(session: Session, args: list[bytes]) -> bytes:
    """Handle ``DBSIZE``. The count of each group is linearizable, but their sum is not atomic."""
    results = await session.submit_to_arcs(Count(session.database), session.arcs())
    return integer(sum(checked(each).number for each in results))


@_command(
    "flushall",
    -1,
    "write",
    acl="+dangerous",
    any_key={"": "write"},
    summary="Deletes all keys in all databases.",
)
def flushall(session: Session, args: list[bytes]) -> Plan:
    """Handle ``FLUSHALL``. Each group is flushed independently."""
    check_flush(args[1:])
    return partial(_flush, session, -1)


@_command(
    "flushdb",
    -1,
    "write",
    acl="+dangerous",
    any_key={"": "write"},
    summary="Deletes all keys in the database.",
)
def flushdb(session: Session, args: list[bytes]) -> Plan:
    """Flush each group independently, key by key if it also holds other databases."""
    check_flush(args[1:])
    return partial(_flush, session, session.database)


async def _flush(session: Session, database: int) -> bytes:
    log_change(session, "flushall" if database < 0 else "flushdb")
    arcs = session.arcs(recently=True)
    while arcs:
        submitted, arcs = arcs, []
        results = await session.submit_to_arcs(Clear(database), submitted, halve=False)
        for arc, result in zip(submitted, results, strict=True):
            if result == ARC_SPLIT:
                arcs += halves(arc)
            elif checked(result).status is Status.PRECONDITION_FAILED:
                if database == 0:  # only keys of this database can have a refresh lease
                    for each in await session.submit_to_arcs(RevokeRefreshLeases(b""), (arc,)):
                        checked(each)
                await delete_all(session, arc, database)
    return OK


# -- introspection


@_command(
    "object",
    -2,
    "readonly",
    keys_at=KEY_OF_SUBCOMMAND,
    subcommands={"encoding": 3, "freq": 3, "idletime": 3, "refcount": 3},
    summary="Inspects the value of a key.",
)
def object_(session: Session, args: list[bytes]) -> Plan:
    name = args[1].upper()
    resp3 = session.resp3
    if name == b"FREQ":
        return OpsPlan((Peek(args[2]),), partial(_reject_frequency, resp3))

    def render(results: Sequence[Result]) -> bytes:
        value = checked_any_type(results[0]).value
        if value is None:
            return NULL[resp3]
        if name == b"ENCODING":
            is_string = results[0].status is Status.OK
            return bulk(
                encoding_of(value) if is_string else KeyRead(results[0]).collection_encoding
            )
        return ONE if name == b"REFCOUNT" else ZERO

    return OpsPlan((Get(args[2], is_access=False),), render)


def _reject_frequency(resp3: bool, results: Sequence[Result]) -> bytes:
    """Reply to ``OBJECT FREQ`` like Redis without an LFU policy."""
    if checked(results[0]).status is Status.NOT_FOUND:
        return NULL[resp3]
    raise RedisError(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note"
        " that when switching between policies at runtime LRU and LFU data will take some time"
        " to adjust."
    )


def encoding_of(value: bytes) -> bytes:
    """Return the ``OBJECT ENCODING`` that Redis would use for a string."""
    if core.parse_integer(value) is not None:
        return b"int"
    return b"embstr" if len(value) <= 44 else b"raw"
