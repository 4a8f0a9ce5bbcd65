"""Paginated key scans that do not leak keys hidden by ACLs.

Keys are scanned in the order of their hashes, and a scan position is a hash value. When a replica
ends a scan, it reports the hash of the next key. The user may have no permission to see that key,
so this position must not be returned to the client as a cursor.

A page therefore ends at one of two safe positions. The first is just after a visible key. The
second is a fixed distance from the start of the page. That distance reveals only the total number
of keys, rounded to a power of two.
"""

from bisect import bisect_left
from itertools import accumulate

from raftcache.cache.databases import name_of
from raftcache.cache.keyspace.scan import MAX_POSITION, scan_position, span
from raftcache.cache.ops import MAX_SCAN_BYTES, Result
from raftcache.cache.result_views import ScanPage
from raftcache.server.acl import User


class VisibleScan:
    """One page of a group's keys, filtered by the user's permissions.

    The page ends after ``limit`` keys (at least 1) or about ``MAX_SCAN_BYTES``, or when the
    position has advanced as far as expected for ``count`` keys.
    """

    def __init__(self, user: User, database: int, start: int, limit: int, count: int) -> None:
        self._user = user
        self._database = database
        self._limit = limit
        self._count = count
        self._end = 0
        """The exclusive end position of the page, or 0 before the first result."""
        self.names: list[bytes] = []
        self.size = 0
        """Total length of the visible keys in the results so far."""
        self.position = start
        """The next cursor, or 0 at the end. Do not reveal it before ``add`` returns True."""

    def add(self, result: Result) -> bool:
        """Add the result of a ``Scan`` at ``position``. Return whether the page is complete."""
        page = ScanPage(result)
        following = page.cursor or MAX_POSITION + 1
        self._end = self._end or max(self.position, 1) + span(self._count, page.database_size)
        keys = {name_of(key): key for key in page.decode_keys()}
        visible = self._user.visible_keys([*keys], self._database)

        def position_of(name: bytes) -> int:
            return scan_position(keys[name], page.seed)

        remaining = self._limit - len(self.names)
        sizes = [*accumulate(map(len, visible), initial=self.size)]
        remaining = min(remaining, max(1, bisect_left(sizes, MAX_SCAN_BYTES)))
        self.size = sizes[-1]
        if len(visible) >= remaining:
            self._end = min(self._end, position_of(visible[remaining - 1]) + 1)
        self.names += visible[: bisect_left(visible, self._end, key=position_of)]
        complete = following >= min(self._end, MAX_POSITION + 1)
        following = min(following, self._end)
        self.position = following if following <= MAX_POSITION else 0
        return complete
