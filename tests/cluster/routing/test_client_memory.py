"""Results that are copies wait while unread replies take most of the pool."""

import pytest

from raftcache.cache.command_batch import Results
from raftcache.cache.ops import Get, Result, Status
from raftcache.cluster.batches import Batch, ClientRequest
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.client_memory import ClientMemory


@pytest.mark.parametrize("has_backlog", [False, True])
@pytest.mark.parametrize(
    ("count", "size", "are_copies"), [(1000, 4000, True), (1100, 4000, True), (1, 10**6, False)]
)
def test_batch_of_copies_waits_for_unread_replies(count, size, are_copies, has_backlog):
    memory = ClientMemory(float, 96 * 2**20)
    memory.has_unread_backlog = lambda: has_backlog
    batch = Batch(0, BatchKind.READ, print, 5.0)
    batch.add(
        ClientRequest(RequestContext(5.0), count, print), range(count), [Get(b"k")] * count, 0
    )
    results = Results([Result(Status.OK, value=bytes(size))] * count)

    admitted = memory.admit(batch, results, print)

    assert (admitted is None) == memory.is_waiting(batch) == (has_backlog and are_copies)
