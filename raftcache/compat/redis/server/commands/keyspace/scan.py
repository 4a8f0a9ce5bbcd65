"""``SCAN``, ``KEYS``, ``RANDOMKEY`` and listing keys by slot. Groups are visited one at a time.

A cursor holds the group in its upper bits and the position within the group in its lower 52 bits
(see ``cache.keyspace.scan``), so any node can continue an iteration. A full iteration has the same
guarantees as in Redis. A key that exists throughout is returned, a key that never exists is not,
and other keys may or may not be.

Some cluster clients scan every node and combine the replies (see ``Session.groups``). For them,
each node returns only the keys of the groups that it leads. A flag in the cursor records this
restriction, because the client may continue on another connection. If leadership moves during an
iteration, the former leader still returns that group's keys, because the client may already have
scanned the new leader.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.keyspace.scan import FullScan
from raftcache.cache.ops import Delete, RandomKey, Result, Scan, Status, decode_keys
from raftcache.cluster.replica.scans import MAX_COUNT
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument, options
from raftcache.compat.redis.commands.sampling import cursor_argument, pattern_argument
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.server.plans import CHUNK_KEYS, InGroups, Plan, Steps
from raftcache.compat.redis.server.replies import (
    NULL,
    OK,
    RedisError,
    array,
    bulk,
    checked,
    integer,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.net.scan import VisibleScan

_command = partial(CommandSpec, "generic")

POSITION_BITS: Final = 52
GROUP_BITS: Final = 10
LOCAL_GROUPS_FLAG: Final = 1 << (POSITION_BITS + GROUP_BITS)
"""Restricts a scan to the groups that a node leads. Bit 63 would overflow signed cursors."""
DEFAULT_COUNT: Final = 10
MAX_STEPS: Final = 10
"""Maximum number of reads per ``SCAN`` call, even if few keys match."""
PAGE_SIZE: Final = 5_000
"""Number of keys that ``KEYS`` examines in one read of a group."""


@_command(
    "scan",
    -2,
    "readonly",
    options="MATCH COUNT TYPE",
    summary="Iterates over the keys in the database.",
)
def scan(session: Session, args: list[bytes]) -> Plan:
    cursor = cursor_argument(args[1])
    pattern, count, kind = scan_options(args[2:])
    backend = session.backend
    local_flag = (
        cursor & LOCAL_GROUPS_FLAG if cursor else LOCAL_GROUPS_FLAG * session.aggregates_nodes
    )
    groups = (
        backend.service.balancer.advertised_groups(recently=True)
        if local_flag
        else range(backend.groups)
    )
    group, position = (
        (cursor - (cursor & local_flag)) >> POSITION_BITS,
        cursor & ((1 << POSITION_BITS) - 1),
    )
    if cursor == 0 and groups:
        group = groups[0]
    if group >= backend.groups or not (cursor or groups):
        return array([bulk(b"0"), array(())])

    op = Scan(position, count, pattern, database=session.database, kind=kind or b"")
    can_match = kind != b""
    return _scan(
        session, op, [group, *(each for each in groups if each > group)], local_flag, can_match
    )


def scan_options(args: list[bytes]) -> tuple[bytes | None, int, bytes | None]:
    """Parse the ``MATCH``, ``COUNT`` and ``TYPE`` options, and return their values."""
    pattern, count, kind = None, DEFAULT_COUNT, None
    for name, value in options(args):
        if name == b"MATCH":
            pattern = pattern_argument(value)
        elif name == b"COUNT":
            count = integer_argument(value)
            if count < 1:
                raise RedisError(SYNTAX)
        elif name == b"TYPE":
            kind = value.lower()
        else:
            raise RedisError(SYNTAX)
    return pattern, count, kind


def _scan(
    session: Session, op: Scan, groups: Sequence[int], local_flag: int, can_match: bool
) -> Steps:
    """Scan ``groups`` from ``op.cursor`` until ``op.count`` keys are found.

    Each read restarts the timeout, so none starts once 25% of it has elapsed since the command
    arrived. ``can_match`` is False for an empty ``TYPE``.
    """
    found: list[bytes] = []
    total = steps = cursor = 0
    backend = session.backend
    arrived = (session.connection and session.connection.arrival.since) or backend.now()
    cutoff = arrived + session.timeout_s / 4
    for group in groups:
        if total >= op.count or (steps and backend.now() > cutoff):
            cursor = local_flag | group << POSITION_BITS
            break
        keep_scanning = session.user.unrestricted
        if not keep_scanning:
            visible = yield from _visible_page(session, op, group, op.count - total)
            page = visible.names if can_match else []
            total, steps = total + len(page), steps + 1
            found.append(b"".join(map(bulk, page)))
            session.charge(len(found[-1]))
            op = replace(op, cursor=visible.position)
        while keep_scanning:
            (result,) = yield InGroups(op, (group,))
            page = _visible_names(session, decode_keys(checked(result).value)) if can_match else []
            total, steps, position = total + len(page), steps + 1, result.number
            found.append(b"".join(map(bulk, page)))
            session.charge(len(found[-1]))
            op = replace(op, cursor=position)
            # Without a filter, a short page means that the step examined expired or long keys.
            more = op.pattern is None and not op.kind and can_match and total < op.count
            more = more or op.count > steps * MAX_COUNT
            keep_scanning = position > 0 and more and steps < MAX_STEPS and backend.now() <= cutoff
        if op.cursor:
            cursor = local_flag | group << POSITION_BITS | op.cursor
            break
    return b"*2\r\n%b*%d\r\n%b" % (bulk(b"%d" % cursor), total, b"".join(found))


def _visible_page(
    session: Session, op: Scan, group: int, limit: int
) -> Generator[InGroups, Sequence[Result], VisibleScan]:
    """Scan one group for up to ``limit`` keys, skipping the keys that the user's ACL rules hide."""
    examined = MAX_STEPS * min(op.count, MAX_COUNT)
    page = VisibleScan(session.user, op.database, op.cursor, min(limit, MAX_COUNT), examined)
    while True:
        (result,) = yield InGroups(op, (group,))
        if page.add(checked(result)):
            return page
        op = replace(op, cursor=page.position, count=min(2 * op.count, MAX_COUNT))


def _visible_names(session: Session, keys: list[bytes]) -> list[bytes]:
    """Return the key names that the user may access. Redis would return all of them."""
    return session.user.visible_keys([*map(name_of, keys)], session.database)


def _collect_keys(
    session: Session,
    groups: Sequence[int],
    pattern: bytes | None = None,
    slot: int = -1,
    limit: int = 2**63,
) -> Generator[InGroups, Sequence[Result], tuple[int, bytes]]:
    """Return the number of matching keys in ``groups``, up to ``limit``, and their bulk strings.

    Keys are encoded page by page, because encoding a million at once would stall other clients.
    """
    found: list[bytes] = []
    total, scan = 0, FullScan(Scan(0, PAGE_SIZE, pattern, slot, session.database), groups)
    for op, group in scan:
        (result,) = yield InGroups(op, (group,))
        page = _visible_names(session, scan.keys(checked(result)))[: limit - total]
        total += len(page)
        found.append(b"".join(map(bulk, page)))
        session.charge(len(found[-1]))
        if total >= limit:
            break
    return total, b"".join(found)


@_command("keys", 2, "readonly", acl="+dangerous", summary="Returns the keys that match a pattern.")
def keys(session: Session, args: list[bytes]) -> Plan:
    return _keys(session, session.groups(), pattern_argument(args[1]))


def _keys(
    session: Session,
    groups: Sequence[int],
    pattern: bytes | None,
    slot: int = -1,
    limit: int = 2**63,
) -> Steps:
    total, found = yield from _collect_keys(session, groups, pattern, slot, limit)
    return b"*%d\r\n%b" % (total, found)


def delete_all(group: int, database: int) -> Steps:
    """Delete all keys of ``database`` in one group, key by key."""
    scan = FullScan(Scan(0, PAGE_SIZE, database=database), (group,))
    for op, owner in scan:
        (page,) = yield InGroups(op, (owner,))
        keys = scan.keys(checked(page))
        for start in range(0, len(keys), CHUNK_KEYS):
            for result in (yield [Delete(key) for key in keys[start : start + CHUNK_KEYS]]):
                checked(result)
    return OK


def count_in_slot(session: Session, slot: int) -> Steps:
    """Handle ``CLUSTER COUNTKEYSINSLOT``."""
    total, _ = yield from _collect_keys(session, [session.backend.group_of_slot(slot)], slot=slot)
    return integer(total)


def keys_in_slot(session: Session, slot: int, count: bytes) -> Plan:
    """Handle ``CLUSTER GETKEYSINSLOT``."""
    limit = integer_argument(count)
    if limit < 0:
        raise RedisError("ERR Invalid number of keys")
    return _keys(session, [session.backend.group_of_slot(slot)], None, slot, limit)


@_command("randomkey", 1, "readonly", any_key={"": "any"}, summary="Returns a random key.")
def random_key(session: Session, args: list[bytes]) -> Steps:
    """Sample the groups in turn, starting at a random one, and fall back to a scan."""
    groups, resp3, database = session.groups(), session.resp3, session.database
    draw = session.backend.service.random_int()
    for attempt in range(len(groups)):
        group = groups[(draw + attempt) % len(groups)]
        (result,) = yield InGroups(RandomKey(draw), (group,))
        if checked(result).status is Status.OK and database_of(result.value or b"") == database:
            return bulk(name_of(result.value or b""))
    _, found = yield from _collect_keys(session, groups, limit=1)
    return found or NULL[resp3]
