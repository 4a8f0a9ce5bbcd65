"""``SCAN``, ``KEYS``, ``RANDOMKEY`` and listing keys by slot. Groups are visited one at a time.

A cursor holds the first point of an arc and a position within it (see ``cache.keyspace.scan``), so
any node can continue an iteration. It advances along the ring. If its arc splits, the lower half
continues and the upper half starts over, so keys may repeat. The guarantees are those of Redis: a
key that exists throughout is returned, a key that never exists is not, and other keys may be.

Some cluster clients scan every node and combine the replies (see ``Session.groups``). For them,
each node returns only the keys of the groups that it leads. The client may already have scanned
another node, so these include the groups that it led recently, and their children. The cursor
records this restriction, because the client may continue on another connection: its upper bits are
the number of groups when the iteration began, instead of 0.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.errors import LimitError
from raftcache.cache.keyspace.ring import POINT_OF_SLOT, POINTS, Arc, owner_of
from raftcache.cache.keyspace.scan import FullScan
from raftcache.cache.ops import ARC_SPLIT, Delete, RandomKey, Result, Scan, Status
from raftcache.cache.result_views import ScanPage
from raftcache.cluster.prefix_deletion import MAX_CHUNK_BYTES
from raftcache.cluster.replica.scans import MAX_COUNT
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument, options
from raftcache.compat.redis.commands.sampling import cursor_argument, pattern_argument
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.server.plans import CHUNK_KEYS, Plan, multi_step
from raftcache.compat.redis.server.replies import (
    NULL,
    RedisError,
    bulk,
    checked,
    integer,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES
from raftcache.server.net.scan import VisibleScan

_command = partial(CommandSpec, "generic")

POSITION_BITS: Final = 32
DEFAULT_COUNT: Final = 10
MAX_STEPS: Final = 10
"""Maximum number of reads per ``SCAN`` call, even if few keys match."""
PAGE_SIZE: Final = 5_000
"""Number of keys that ``KEYS`` examines in one read of a group."""
FULL_REPLY_BYTES: Final = 512 * 1024
"""Total size of the keys after which a ``SCAN`` call starts no further read."""


class KeyList:
    """The keys in a reply, encoded page by page so that other clients are served in between."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.chunks: list[bytes] = []
        self.count = self.size = 0
        self._encoded_bytes = self._reserved_bytes = 0

    async def read(self, read_page: Callable[[], Awaitable[Result]], held_bytes: int = 0) -> Result:
        """Return a page once the reply may grow by its keys, and by ``held_bytes`` of others.

        A page that must wait is dropped and read again. Otherwise, the pages of the waiting clients
        would postpone the reads of those for which they wait (see ``client_memory``).
        """
        pages: list[Result] = []
        while not pages:
            pages.append(await read_page())
            size = self._encoded_bytes + held_bytes + len(pages[0].value or b"")
            pool_bytes = self._session.backend.context.clients.memory.max_bytes
            if 2 * size > pool_bytes:  # the reply will be a copy of the chunks
                raise LimitError(
                    f"ERR the reply does not fit into max_memory_clients ({pool_bytes} bytes);"
                    " request fewer keys at a time"
                )
            if (growth := size - self._reserved_bytes) >= ACCOUNTING_BYTES:
                self._reserved_bytes = size
                await self._session.reserve_reply(growth, on_wait=pages.clear)
        return pages[0]

    def add(self, names: list[bytes]) -> None:
        self.chunks.append(b"".join(map(bulk, names)))
        self.count += len(names)
        self.size += sum(map(len, names))
        self._encoded_bytes += len(self.chunks[-1])

    def check_size(self) -> None:
        if self.count > 1 and self.size > (limit := self._session.limits.max_response_bytes):
            raise LimitError(
                f"ERR the names of the matching keys exceed max_response_bytes ({limit}); use a"
                " more specific pattern, or SCAN outside of scripts and transactions"
            )

    def as_array(self) -> list[bytes]:
        return [b"*%d\r\n" % self.count, *self.chunks]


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
    place, position = divmod(cursor, 1 << POSITION_BITS)
    initial_groups, point = divmod(place, POINTS)
    if cursor == 0 and session.aggregates_nodes:
        initial_groups = session.backend.groups
        point = _next_local_point(session, 0)
    if initial_groups > POINTS:
        point = POINTS
    op = Scan(position, count, pattern, database=session.database, kind=kind or b"")
    return partial(_scan, session, op, point, initial_groups, can_match=kind != b"")


def _next_local_point(session: Session, point: int) -> int:
    """Return the start of this node's next arc from ``point`` on, or ``POINTS``."""
    groups = session.backend.service.balancer.advertised_groups(recently=True)
    starts = (session.backend.topology.slots.arcs[group][0] for group in groups)
    return min((start for start in starts if start >= point), default=POINTS)


def _arc_at(session: Session, point: int) -> Arc:
    return max(arc for arc in session.backend.topology.slots.arcs if arc[0] <= point)


async def _read_in(session: Session, op: Scan, arc: Arc) -> Result:
    """Return a page, or ``ARC_SPLIT``. No variable may retain it during the next step."""
    (result,) = await session.submit_to_arcs(op, (arc,), halve=False)
    return checked_or_split(result)


async def _read_at(session: Session, op: Scan, point: int) -> Result:
    """Run ``op`` in the group that owns ``point``."""
    while True:
        if (result := await _read_in(session, op, _arc_at(session, point))) != ARC_SPLIT:
            return result


def checked_or_split(result: Result) -> Result:
    return result if result == ARC_SPLIT else checked(result)


def scan_options(args: list[bytes]) -> tuple[bytes | None, int, bytes | None]:
    """Parse the ``MATCH``, ``COUNT`` and ``TYPE`` options, and return their values."""
    pattern = None
    count = DEFAULT_COUNT
    kind = None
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


async def _scan(
    session: Session, op: Scan, point: int, initial_groups: int, can_match: bool
) -> bytes:
    """Scan from ``op.cursor`` in the arc at ``point`` until ``op.count`` keys are found.

    Each read restarts the timeout, so none starts once 25% of it has elapsed since the command
    arrived. ``can_match`` is False for an empty ``TYPE``.
    """
    found = KeyList(session)
    steps = 0
    backend = session.backend
    full_bytes = min(FULL_REPLY_BYTES, session.limits.max_response_bytes // 2)
    op = replace(op, max_bytes=min(op.max_bytes, full_bytes))
    arrived = (session.connection and session.connection.arrival.since) or backend.now()
    cutoff = arrived + session.timeout_s / 4

    def must_end() -> bool:
        return steps > 0 and (found.size >= full_bytes or backend.now() > cutoff)

    while point < POINTS and found.count < op.count and not must_end():
        keep_scanning = session.user.unrestricted
        if not keep_scanning:
            visible = await _visible_page(session, op, point, found)
            found.add(visible.names if can_match else [])
            op = replace(op, cursor=visible.position)
            steps += 1
        while keep_scanning:
            page = ScanPage(await found.read(partial(_read_at, session, op, point)))
            found.add(visible_names(session, page.decode_keys()) if can_match else [])
            op = replace(op, cursor=page.cursor)
            del page
            steps += 1
            # Without a filter, a short page means that the step examined expired or long keys.
            more = op.pattern is None and not op.kind and can_match and found.count < op.count
            more = more or op.count > steps * MAX_COUNT
            keep_scanning = op.cursor > 0 and more and steps < MAX_STEPS and not must_end()
        if op.cursor:
            break
        point = _arc_at(session, point)[1]
        if point < POINTS and owner_of(_arc_at(session, point)) < initial_groups:
            point = _next_local_point(session, point)
    place = initial_groups * POINTS + point
    cursor = place << POSITION_BITS | op.cursor if point < POINTS else 0
    return b"".join((b"*2\r\n", bulk(b"%d" % cursor), *found.as_array()))


async def _visible_page(session: Session, op: Scan, point: int, found: KeyList) -> VisibleScan:
    """Scan one group for the keys that ``found`` lacks, skipping those that ACL rules hide."""
    limit = op.count - found.count
    examined = MAX_STEPS * min(op.count, MAX_COUNT)
    page = VisibleScan(session.user, op.database, op.cursor, min(limit, MAX_COUNT), examined)
    while True:
        if page.add(await found.read(partial(_read_at, session, op, point), page.size)):
            return page
        op = replace(op, cursor=page.position, count=min(2 * op.count, MAX_COUNT))


def visible_names(session: Session, keys: list[bytes]) -> list[bytes]:
    """Return the key names that the user may access. Redis would return all of them."""
    names = [*map(name_of, keys)] if session.database else keys
    return session.user.visible_keys(names, session.database)


async def _collect_keys(
    session: Session,
    arcs: Sequence[Arc],
    pattern: bytes | None = None,
    slot: int = -1,
    limit: int = 2**63,
) -> KeyList:
    """Return up to ``limit`` matching keys in ``arcs``."""
    found = KeyList(session)
    scan = FullScan(Scan(0, PAGE_SIZE, pattern, slot, session.database), arcs)
    for op, arc in scan:
        keys = scan.advance(await found.read(partial(_read_in, session, op, arc)))
        found.add(visible_names(session, keys)[: limit - found.count])
        del keys
        found.check_size()
        if found.count >= limit:
            break
    return found


@_command("keys", 2, "readonly", acl="+dangerous", summary="Returns the keys that match a pattern.")
def keys(session: Session, args: list[bytes]) -> Plan:
    return partial(_keys, session, session.arcs(), pattern_argument(args[1]))


async def _keys(
    session: Session,
    arcs: Sequence[Arc],
    pattern: bytes | None,
    slot: int = -1,
    limit: int = 2**63,
) -> bytes:
    return b"".join((await _collect_keys(session, arcs, pattern, slot, limit)).as_array())


async def delete_all(session: Session, arc: Arc, database: int) -> None:
    """Delete all keys of ``database`` in one arc, key by key."""
    scan = FullScan(Scan(0, PAGE_SIZE, database=database, max_bytes=MAX_CHUNK_BYTES), (arc,))
    for op, part in scan:
        keys = scan.advance(await _read_in(session, op, part))
        for start in range(0, len(keys), CHUNK_KEYS):
            deletions = [Delete(key) for key in keys[start : start + CHUNK_KEYS]]
            for result in await session.submit(deletions):
                checked(result)


@multi_step
async def count_in_slot(session: Session, slot: int) -> bytes:
    """Handle ``CLUSTER COUNTKEYSINSLOT``."""
    first = Scan(0, PAGE_SIZE, None, slot, session.database)
    total = 0
    scan = FullScan(first, [_arc_at(session, POINT_OF_SLOT[slot])])
    for op, arc in scan:
        total += len(visible_names(session, scan.advance(await _read_in(session, op, arc))))
    return integer(total)


def keys_in_slot(session: Session, slot: int, count: bytes) -> Plan:
    """Handle ``CLUSTER GETKEYSINSLOT``."""
    limit = integer_argument(count)
    if limit < 0:
        raise RedisError("ERR Invalid number of keys")
    return partial(_keys, session, [_arc_at(session, POINT_OF_SLOT[slot])], None, slot, limit)


@_command("randomkey", 1, "readonly", any_key={"": "any"}, summary="Returns a random key.")
@multi_step
async def random_key(session: Session, args: list[bytes]) -> bytes:
    """Sample the arcs in turn, starting at a random one, and fall back to a scan."""
    arcs = session.arcs()
    resp3 = session.resp3
    database = session.database
    draw = session.backend.service.random_int()
    for attempt in range(len(arcs)):
        arc = arcs[(draw + attempt) % len(arcs)]
        result, *_ = await session.submit_to_arcs(RandomKey(draw), (arc,))
        if checked(result).status is Status.OK and database_of(result.value or b"") == database:
            return bulk(name_of(result.value or b""))
    found = await _collect_keys(session, arcs, limit=1)
    return b"".join(found.chunks) or NULL[resp3]
