"""The task that finishes a planned request of the fast path, if C cannot carry all of it."""

import asyncio
from typing import Final

from raftcache.cluster.request_context import is_near_deadline
from raftcache.server.http.call import Call
from raftcache.server.http.checks import unless_revoked
from raftcache.server.http.planning import FollowUp
from raftcache.server.http.problems import CLIENT_CLOSED_REQUEST, problem_for_error
from raftcache.server.http.responses import Reply, encode_head
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES


class PlannedTask:
    """Keeps the connection of ``call`` busy until it has sent the reply from ``step``.

    It takes the place of an aiohttp handler, and is likewise canceled if the connection is lost.
    """

    def __init__(self, call: Call, step: FollowUp, started: float, deadline: float) -> None:
        connection = call.connection
        self._call: Final = call
        self._started: Final = started
        timeout_ms = call.query.timeout
        timeout_s = timeout_ms / 1000 if timeout_ms else connection.server.limits.default_timeout
        self._context: Final = connection.begin_request(started, timeout_s)
        self._context.deadline = deadline
        self._context.extensible = not timeout_ms
        self._context.abandoned = connection.disconnected
        call.context = self._context
        call.is_final = True
        self._task: Final = asyncio.get_running_loop().create_task(self._respond(step))
        connection.begin_task(self, started)

    def abort(self) -> None:
        self._task.cancel()
        self._count(CLIENT_CLOSED_REQUEST)

    async def _respond(self, step: FollowUp) -> None:
        call = self._call
        connection = call.connection
        server = connection.server
        try:
            status, headers, body = await unless_revoked(call, step())
        except Exception as error:
            status, headers, body = problem_reply(call, error)
        self._count(status)
        if server.draining:
            headers = {**headers, "Connection": "close"}
        head = encode_head(status, headers, len(body), server.date())
        if call.is_head:
            body = b""
        is_large = len(body) > ZERO_COPY_BYTES
        remaining_s = self._context.deadline - connection.now()
        connection.finish_task(
            [head, body] if is_large else head + body,
            status,
            built_bytes=0 if is_large and call.endpoint.shares_body else len(body),
            timed_out=call.reports_timeout
            and is_near_deadline(remaining_s, self._context.timeout_s),
        )

    def _count(self, status: int) -> None:
        connection = self._call.connection
        seconds = connection.now() - self._started
        connection.server.counters.observe(self._call.endpoint.name, status, seconds)


def problem_reply(call: Call, error: Exception) -> Reply:
    reporter = call.connection.server.service.reporter
    return problem_for_error(error, call.endpoint.name, reporter.no_cluster_reason).reply()
