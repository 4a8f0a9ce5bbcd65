"""The order in which responses are encoded as JSON, which copies their values.

A client is charged for a response only once it is written, so responses are encoded one at a time.
Large ones have their own queue, and also wait until earlier output has been sent. Meanwhile, their
values count as unread replies, which postpones further large reads (see ``client_memory``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

from aiohttp import web

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Result
from raftcache.cluster.routing.client_memory import LARGE_RESULT_BYTES
from raftcache.cluster.routing.large_writes import LARGE_BYTES
from raftcache.server.http.request import connection_of, server_of
from raftcache.server.net.limits import SMALL_BYTES

POLL_S: Final = 0.01
MAX_WAIT_S: Final = 10.0
"""Time after which the first response in the queue stops waiting for the output of others."""


def retain_results(request: web.Request, results: Sequence[Result]) -> None:
    """Count ``results`` as client memory until the response has been encoded."""
    size = total_value_bytes(results)
    if size >= SMALL_BYTES:
        sizes = (len(each.value) for each in results if each.value)
        shared_bytes = sum(each for each in sizes if each > LARGE_RESULT_BYTES)
        connection_of(request).retain(size, shared_bytes)


def encoding_turn(request: web.Request) -> AbstractAsyncContextManager[None]:
    """Return the lock under which the response to ``request`` must be encoded and returned."""
    if connection_of(request).retained_bytes < LARGE_BYTES:
        return server_of(request).encode_lock
    return _large_turn(request)


@asynccontextmanager
async def _large_turn(request: web.Request) -> AsyncIterator[None]:
    server = server_of(request)
    connection = connection_of(request)
    connection.unencoded_bytes = connection.retained_bytes
    connection.account_memory()
    budget = server.context.clients.memory
    memory = server.service.client_memory
    if memory.copied_bytes - connection.retained_bytes > memory.limit:
        budget.evict(connection)  # the results of writes cannot be postponed
    async with server.large_encode_lock:
        deadline = connection.now() + MAX_WAIT_S
        memory.is_encoding = True
        try:
            while not budget.has_space_for_output(connection.retained_bytes):
                if connection.now() >= deadline:
                    break
                await asyncio.sleep(POLL_S)
            yield
        finally:
            memory.is_encoding = False
