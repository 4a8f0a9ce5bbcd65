"""Deletion of all keys that start with a prefix.

The deletion first revokes the refresh leases under the prefix in every group. It then scans the
groups, and deletes the matching keys in small transactions, so that other clients are served in
between. The order matters: a lease holder that stores its value before the revocation
creates a key that the scan finds, and a later attempt is rejected.

Every scan step is a linearizable read, and its cursor is valid on any replica. The deletion
therefore finds every key that existed when it began, despite failovers, replica moves and splits.
Concurrent writes cannot keep it from ending (see ``FullScan``).

A client may repeat a deletion while the first node hangs or is cut off. That node must not go on
later, and delete keys that were written after the repeat had succeeded. The client therefore
numbers its attempts. With the revocation, a repeat records its number in every group, which then
rejects the steps of earlier attempts. The record lasts for ``idempotency_key_ttl``.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from raftcache.cache.keyspace.protection import LOCK_PREFIX
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.keyspace.scan import FullScan
from raftcache.cache.ops import (
    ARC_SPLIT,
    BLOCKED,
    NOT_APPLIED,
    DeleteMany,
    DeletionAttempt,
    Result,
    RevokeRefreshLeases,
    Scan,
    Status,
)
from raftcache.cache.result_views import ScanPage
from raftcache.cluster.packing import in_chunks
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.service import Service, results_from_arcs
from raftcache.runtime.buggify import mark

ATTEMPTS_VERSION: Final = 10
FIRST_KEYS: Final = 32
FIRST_BYTES: Final = 4096
"""Limit the first page of a group."""
SCAN_KEYS: Final = 5000
"""Number of keys examined for each further page."""
MAX_CHUNK_KEYS: Final = 500
"""Maximum number of keys deleted by one transaction, which takes a few milliseconds to apply."""
MAX_CHUNK_BYTES: Final = 64 * 1024
"""Limits the total size of the keys of one scan operation, and thus of one transaction."""
BLOCKED_ATTEMPTS: Final = 2
"""A failover and the wait for near cache leases can together outlast one step's timeout."""


class PrefixDeletion:
    """One deletion of the keys of database 0 that start with ``prefix``.

    Args:
        context: Its default timeout restarts with each step. A disconnect does not cancel a step.
        prefix: At most ``glob.MAX_PREFIX_BYTES`` bytes.
        before_step: An exception that it raises ends the deletion and propagates from ``run``.
    """

    def __init__(
        self,
        service: Service,
        context: RequestContext,
        prefix: bytes,
        before_step: Callable[[], None],
        attempt: DeletionAttempt | None = None,
    ) -> None:
        has_attempts = service.topology.member_list.cluster_version >= ATTEMPTS_VERSION
        self._attempt = attempt if has_attempts else None
        self._service = service
        self._prefix = prefix
        self._before_step = before_step
        self._context = context
        self.deleted = 0
        """Number of keys known to be deleted. After a failure, the actual number may be higher."""
        self.maybe_applied = False
        """Whether any step has or may have changed the replicated state."""

    async def run(self) -> Status:
        """Delete the keys.

        Returns:
            ``OK`` if the deletion is complete. After a failure, the status is one of
            ``NOT_APPLIED`` only if nothing has changed, and is ``UNKNOWN`` otherwise.
        """
        arcs = self._service.topology.slots.arcs
        status = await self._revoke_leases(arcs)
        if status is Status.OK:
            status = await self._delete_keys(arcs)
        if self._context.caller is not None and self._context.caller.revoked:
            mark("prefix deletion revoked")
        return Status.UNKNOWN if status is not Status.OK and self.maybe_applied else status

    async def _revoke_leases(self, arcs: Sequence[Arc]) -> Status:
        self._before_step()
        op = RevokeRefreshLeases(self._prefix, self._attempt)
        self.maybe_applied = True
        results = await results_from_arcs(self._service, self._context, op, arcs)
        self.maybe_applied = any(each.status not in NOT_APPLIED for each in results)
        return next((each.status for each in results if each.status is not Status.OK), Status.OK)

    async def _delete_keys(self, arcs: Sequence[Arc]) -> Status:
        # Most deletions are small, and end with this step, in which all groups share round trips.
        first = Scan(0, FIRST_KEYS, prefix=self._prefix, in_key_order=True, max_bytes=FIRST_BYTES)
        pages = await asyncio.gather(*(self._delete_page(first, arc) for arc in arcs))
        if failures := [page.status for page in pages if _has_failed(page)]:
            return failures[0]
        unfinished = [
            arc
            for arc, page in zip(arcs, pages, strict=True)
            if page == ARC_SPLIT or not ScanPage(page).is_last
        ]
        op = Scan(0, SCAN_KEYS, prefix=self._prefix, max_bytes=MAX_CHUNK_BYTES)
        scan = FullScan(op, unfinished)
        for op, arc in scan:
            if _has_failed(page := await self._delete_page(op, arc)):
                return page.status
            scan.advance(page)
        return Status.OK

    async def _delete_page(self, op: Scan, arc: Arc) -> Result:
        """Delete the keys of one page. Return the page, or the result of a step that failed."""
        page = await self._step(op, arc)
        if page.status is not Status.OK:
            return page
        keys = ScanPage(page).decode_keys()
        if not self._prefix.startswith(LOCK_PREFIX):
            keys = [key for key in keys if not key.startswith(LOCK_PREFIX)]
        for chunk in in_chunks(keys, lambda _: 1, MAX_CHUNK_KEYS):
            result = await self._step(DeleteMany(tuple(chunk), self._attempt), arc)
            if result.status is not Status.OK:
                mark("prefix deletion interrupted")
                return result  # after a split, the halves list the remaining keys again
            self.deleted += result.number
        return page

    async def _step(self, op: Scan | DeleteMany, arc: Arc) -> Result:
        for _ in range(BLOCKED_ATTEMPTS):
            self._before_step()
            self._context.restart(self._service.now())
            (result,) = await results_from_arcs(
                self._service, self._context, op, (arc,), halve=False
            )
            if result != BLOCKED:
                break
        return result


def _has_failed(page: Result) -> bool:
    return page.status is not Status.OK and page != ARC_SPLIT
