"""Commands on the whole keyspace, such as ``KEYS`` and ``DBSIZE``, in scripts and transactions.

Each command reads the committed keys of all groups, as it does for a client, and combines them
with the uncommitted changes of the ``Overlay``. The keys that it finds do not join the read set. It
can therefore miss a concurrent write, but it never conflicts with one.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from raftcache.cache.databases import DATABASES, database_of, name_of
from raftcache.cache.engine.fiber import checkpoint, wait
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.keyspace.scan import FullScan, matcher
from raftcache.cache.ops import MAX_SCAN_BYTES, Count, Delete, RandomKey, Read, Result, Scan, Status
from raftcache.cache.types.meter import charge
from raftcache.cluster.packing import in_chunks
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands.arguments import check_flush
from raftcache.compat.redis.commands.sampling import cursor_argument, pattern_argument
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.compat.redis.server.commands.keyspace.scan import (
    PAGE_SIZE,
    KeyList,
    checked_or_split,
    scan_options,
    visible_names,
)
from raftcache.compat.redis.server.replies import NULL, OK, bulk, checked, integer
from raftcache.compat.redis.server.session import Session


class KeyspaceView:
    """All keys of the cluster, as seen by a script. It must be used in a fiber.

    The overlay must span all groups. A single-group overlay blocks the group's writes, and these
    reads could deadlock waiting for them.
    """

    def __init__(
        self, session: Session, overlay: Overlay, check_limits: Callable[[], None]
    ) -> None:
        self._session = session
        self._backend = session.backend
        self._overlay = overlay
        self._check_limits = check_limits

    def read(self, op: Read, arcs: Sequence[Arc], halve: bool = True) -> Sequence[Result]:
        """Read from each arc. A failure raises ``LimitError``, which scripts cannot catch."""
        self._check_limits()
        backend = self._backend
        results: Sequence[Result] = wait(
            partial(
                backend.submit_to_arcs,
                RequestContext(backend.deadline(), extensible=True),
                op,
                arcs,
                halve=halve,
            )
        )
        try:
            return [*map(checked_or_split, results)]
        except RedisError as exc:
            raise LimitError(str(exc)) from None

    def _changes(self, database: int) -> Iterator[tuple[bytes, bool, bool]]:
        """Yield (key, existed before, exists now) for each uncommitted change in ``database``."""
        for key, (stored, exists) in self._overlay.changed_keys().items():
            if database_of(key) == database:
                yield key, stored, exists
            checkpoint()

    def _pages(
        self, database: int, pattern: bytes | None = None, kind: bytes = b""
    ) -> Iterator[list[bytes]]:
        """Yield the keys that match the glob ``pattern`` and have the type ``kind``, in pages."""
        matches = matcher(pattern, database)
        changed = set[bytes]()
        page = list[bytes]()
        for key, _, exists in self._changes(database):
            changed.add(key)
            entry = self._overlay.live(key) if exists and matches(key) else None
            if entry is not None and kind in (b"", getattr(entry.value, "name", "string").encode()):
                page.append(key)
        yield from in_chunks(page, len, MAX_SCAN_BYTES)
        arcs = self._backend.topology.slots.arcs
        scan = FullScan(Scan(0, PAGE_SIZE, pattern, -1, database, kind), arcs)
        for op, arc in scan:
            (result,) = self.read(op, (arc,), halve=False)
            yield [key for key in scan.advance(result) if key not in changed]

    def _list(self, pattern: bytes | None, kind: bytes = b"") -> bytes:
        """Return the names of the matching keys that the user may see, as a RESP array."""
        found = KeyList(self._session)
        for page in self._pages(self._session.database, pattern, kind):
            found.add(visible_names(self._session, page))
            found.check_size()
            charge(0, len(found.chunks[-1]))
        return b"".join(found.as_array())

    # -- commands

    def keys(self, args: list[bytes]) -> bytes:
        return self._list(pattern_argument(args[1]))

    def scan(self, args: list[bytes]) -> bytes:
        """Handle ``SCAN``, by returning all keys in one page."""
        cursor_argument(args[1])
        pattern, _, kind = scan_options(args[2:])
        return b"*2\r\n$1\r\n0\r\n" + (
            b"*0\r\n" if kind == b"" else self._list(pattern, kind or b"")
        )

    def dbsize(self, args: list[bytes]) -> bytes:
        database = self._session.database
        stored = sum(
            x.number for x in self.read(Count(database), self._backend.topology.slots.arcs)
        )
        added = sum(exists - existed for _, existed, exists in self._changes(database))
        return integer(max(0, stored + added))

    def randomkey(self, args: list[bytes]) -> bytes:
        """Handle ``RANDOMKEY``. Keys that the script has created are chosen only as a fallback."""
        database = self._session.database
        draw = self._backend.service.random_int()
        samples = self.read(RandomKey(draw), self._backend.topology.slots.arcs)
        keys = [x.value or b"" for x in samples if x.status is Status.OK]
        keys = [key for key in keys if database_of(key) == database and self._overlay.live(key)]
        keys = keys or next(filter(None, self._pages(database)), [])
        return bulk(name_of(keys[draw % len(keys)])) if keys else NULL[self._session.resp3]

    def flushdb(self, args: list[bytes]) -> bytes:
        return self._flush(args, (self._session.database,))

    def flushall(self, args: list[bytes]) -> bytes:
        return self._flush(args, range(DATABASES))

    def _flush(self, args: list[bytes], databases: Sequence[int]) -> bytes:
        check_flush(args[1:])
        for database in databases:
            for page in self._pages(database):
                for key in page:
                    checked(self._overlay.evaluate(Delete(key)))
                    self._check_limits()
                    checkpoint()
        return OK


KEYSPACE_COMMANDS: Final[dict[str, Callable[[KeyspaceView, list[bytes]], bytes]]] = {
    name: getattr(KeyspaceView, name)
    for name in ("keys", "scan", "dbsize", "randomkey", "flushdb", "flushall")
}
