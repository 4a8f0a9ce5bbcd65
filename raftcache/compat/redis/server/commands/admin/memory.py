"""``MEMORY``: memory usage of a key and of the node."""

from collections.abc import Sequence
from functools import partial

from raftcache.cache.keyspace.store import entry_bytes_at
from raftcache.cache.ops import Get, Result, Status
from raftcache.cache.result_views import KeyRead
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.spec import KEY_OF_SUBCOMMAND, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.plans import OpsPlan, Plan
from raftcache.compat.redis.server.replies import (
    NULL,
    OK,
    RedisError,
    Reply,
    bulk,
    checked_any_type,
    encode,
    integer,
    verbatim,
)
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "generic")


@_command(
    "memory",
    -2,
    "readonly",
    keys_at=KEY_OF_SUBCOMMAND,
    subcommands={"doctor": 2, "malloc-stats": 2, "purge": 2, "stats": 2, "usage": -3},
    acl="-keyspace -read",
    subcommand_acl={"usage": "-keyspace"},
    summary="Reports memory usage.",
)
def memory(session: Session, args: list[bytes]) -> Plan:
    match args[1].upper():
        case b"DOCTOR":
            return verbatim(_doctor_report(session.backend).encode(), session.resp3)
        case b"MALLOC-STATS":
            return bulk(b"Stats not supported for the current allocator")
        case b"PURGE":
            return OK  # freed memory is returned to the operating system immediately
        case b"STATS":
            return encode(_statistics(session.backend), session.resp3)
    return _usage(session, args)


def _usage(session: Session, args: list[bytes]) -> Plan:
    """Handle ``MEMORY USAGE key [SAMPLES count]``."""
    if len(args) > 3 and (
        len(args) != 5 or args[3].upper() != b"SAMPLES" or integer_argument(args[4]) < 0
    ):
        raise RedisError(SYNTAX)
    key = args[2]
    resp3 = session.resp3
    entry_bytes = entry_bytes_at(session.backend.topology.member_list.cluster_version)

    def render(results: Sequence[Result]) -> bytes:
        result = checked_any_type(results[0])
        if result.value is None:
            return NULL[resp3]
        read = KeyRead(result)
        size = read.string_length if result.status is Status.OK else read.collection_bytes
        return integer(entry_bytes + len(key) + size)

    return OpsPlan((Get(key, is_access=False),), render)


def _statistics(backend: Backend) -> Reply:
    groups = backend.service.reporter.status().groups
    used = sum(each.bytes for each in groups)
    entries = sum(each.entries for each in groups)
    return {
        "total.allocated": used,
        "clients.normal": backend.context.clients.memory.used_bytes,
        "keys.count": entries,
        "keys.bytes-per-key": used // entries if entries else 0,
        "dataset.bytes": used,
    }


def _doctor_report(backend: Backend) -> str:
    memory = backend.service.reporter.status().memory
    if memory.alarm is not None:
        return memory.alarm
    if evictions := sum(group.recent_evictions for group in memory.groups):
        return (
            f"Memory usage has reached maxmemory, and {evictions} keys were evicted in the last"
            " minute. If the hit rate is too low, use shorter TTLs, or add memory or nodes."
        )
    return "No memory issues found: usage is below maxmemory."
