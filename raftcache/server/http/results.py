"""The execution of operations for endpoint handlers, which bounds the memory of their responses.

A handler gets large results only in its *turn*: once a copy of their values fits in the pool (see
``net.memory_budget``). That memory is reserved until the response has been sent. Meanwhile, the
values count as unread replies, which postpones further large reads (see ``client_memory``).
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

from aiohttp import web

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Read, Result, Write
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.client_memory import MIN_COPY_BYTES
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.server.http.call import CALL, Call
from raftcache.server.http.request import connection_of, server_of
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES

RESPONSE_COST_S: Final = 0.0002
"""Estimated time to build and queue the response to a single operation."""


async def execute(request: web.Request, context: RequestContext, operation: Read | Write) -> Result:
    """Execute ``operation``. It is dropped if the client disconnects while no leader is known."""
    service = server_of(request).service
    future: asyncio.Future[Sequence[Result]] = asyncio.get_running_loop().create_future()
    service.submit(context, (operation,), partial(set_result_if_pending, future))
    result = (await future)[0]
    if result.value:
        retain(request[CALL], (operation,), (result,))
        if (connection := connection_of(request)).account.unencoded_bytes:
            await connection.account.take_turn()
    # Many clients may get results in one tick; defer some of them to later ticks.
    if service.tick.exhausted:
        await service.tick.pause(RESPONSE_COST_S)
    return result


async def execute_batch(
    request: web.Request,
    context: RequestContext,
    ops: Sequence[Read | Write],
    *,
    is_step: bool = False,
) -> list[Result]:
    """Execute ``ops`` like ``Service.batch``.

    Args:
        is_step: The handler takes its turn later, with ``turn_of``. A wait between its steps would
            use up their timeout.
    """
    results = await server_of(request).service.batch(context, ops)
    retain(request[CALL], ops, results)
    connection = connection_of(request)
    if connection.account.unencoded_bytes and not is_step:
        await connection.account.take_turn()
    return results


def turn_of(call: Call, *, may_write: bool) -> AbstractAsyncContextManager[None]:
    """Return the context in which a handler with several steps builds and returns its response."""
    if call.connection.account.unencoded_bytes < ACCOUNTING_BYTES:
        return call.connection.server.encode_lock
    return _large_turn(call, may_write)


@asynccontextmanager
async def _large_turn(call: Call, may_write: bool) -> AsyncIterator[None]:
    connection = call.connection
    server = connection.server
    memory = server.service.client_memory
    if may_write and memory.copied_bytes - connection.account.unencoded_bytes > memory.limit:
        server.context.clients.memory.evict(connection)  # the results of writes cannot be postponed
    await connection.account.take_turn()
    async with server.large_encode_lock:  # building needs more memory than the turn has reserved
        yield


def retain(call: Call, ops: Sequence[Read | Write], results: Sequence[Result]) -> None:
    """Count ``results`` as an unread reply until the response is built, unless they are small.

    That postpones reads, but no writes. Their client is therefore also charged for the copies.
    """
    if call.endpoint.shares_body:
        return
    size = shared_bytes = total_value_bytes(results)
    if size < ACCOUNTING_BYTES:
        return
    if not all(isinstance(op, Read) for op in ops):
        sizes = (len(each.value) for each in results if each.value)
        shared_bytes = sum(each for each in sizes if each > MIN_COPY_BYTES)
    call.connection.account.retain(size, shared_bytes)
