"""The C fast path for plain ``GET`` and ``PUT`` of a key (see ``native/protocol/http.h``).

A request qualifies if it has no conditions, no idempotency key, and no query parameter other than
``ttl``. Unrelated headers and their order do not matter. The fast path does not verify credentials.
It therefore requires the ``Authorization`` header to equal the value that Python last accepted on
the connection.
"""

from __future__ import annotations

from typing import Any, Final

from raftcache.cache.ops import Result
from raftcache.native import core
from raftcache.runtime.counters import FrontEndCounters
from raftcache.server.http.keys import get_response, put_response
from raftcache.server.http.origins import AllowedHosts
from raftcache.server.http.problems import ProblemError
from raftcache.server.http.responses import encode_response, format_date
from raftcache.server.net.context import ServerContext
from raftcache.server.net.fastpath import FastPath

_METRIC_LABELS: Final = (("get", 200), ("put", 200), ("put", 201))
"""Metric labels (operation and status) for each kind of successful fast-path request."""


class HttpFastPath(FastPath):
    """The fast path shared by all HTTP connections of a node."""

    def __init__(
        self, context: ServerContext, hosts: AllowedHosts, counters: FrontEndCounters
    ) -> None:
        super().__init__(context)
        self._counters = counters
        self.native.hosts = hosts.known
        self.native.traces = context.traces is not None

    def before_replies(self, callers: core.Callers) -> None:
        self.native.date = format_date(int(self._service.wall())).encode()

    def count(self, kind: int, count: int, seconds: float) -> None:
        self._counters.observe(*_METRIC_LABELS[kind], seconds, count)

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes:
        read = text.startswith(b"GET")
        try:
            response = (get_response if read else put_response)(results[0])
        except ProblemError as problem:
            response = problem.response()
        self._counters.observe("get" if read else "put", response.status, self.seconds)
        return encode_response(response, format_date(int(self._service.wall())))
