"""``GET`` and ``PUT`` of a key as most programs send them, as ``native/protocol/http.h`` knows
them: without conditions or an idempotency key, and with no parameter but ``ttl``. What other header
fields there are, and in which order, does not matter. ``Authorization`` has to be that of the
connection's last request in Python."""

from __future__ import annotations

from typing import Any, Final

from raftcache.cache.ops import Result
from raftcache.native import core
from raftcache.runtime.counters import FrontEnd
from raftcache.server.http.keys import found, stored
from raftcache.server.http.origins import Hosts
from raftcache.server.http.problems import ProblemError
from raftcache.server.http.replies import date_of
from raftcache.server.net.context import ServerContext
from raftcache.server.net.fastpath import Front

_COUNTED: Final = (("get", 200), ("put", 200), ("put", 201))
"""Operation and status of each kind of request that has an ordinary reply."""


class HttpFront(Front):
    """The usual requests of all HTTP clients of a node."""

    def __init__(self, context: ServerContext, hosts: Hosts, counters: FrontEnd) -> None:
        super().__init__(context)
        self._counters = counters
        self.native.hosts = hosts.known
        self.native.traces = context.traces is not None

    def before_replies(self, callers: core.Callers) -> None:
        self.native.date = date_of(int(self._service.wall())).encode()

    def count(self, kind: int, count: int, seconds: float) -> None:
        self._counters.observe(*_COUNTED[kind], seconds, count)

    def reply_of(self, client: Any, text: bytes, results: list[Result]) -> bytes:
        read = text.startswith(b"GET")
        try:
            reply = (found if read else stored)(results[0])
        except ProblemError as problem:
            reply = problem.reply()
        self._counters.observe("get" if read else "put", reply.status, self.seconds)
        return b"".join(reply.encode(self._service.wall()))
