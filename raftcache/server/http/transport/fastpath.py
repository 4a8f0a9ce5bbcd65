"""The C fast path for the most common requests (see ``native/shortcuts/http.c``).

A request qualifies if it has at most one condition, with ``*`` or one strong entity tag, and no
query parameters other than ``timeout``, ``ttl``, ``by``, ``min``, ``max``, ``consistency=stale``
and ``max_staleness``. Any parameter may also spell out its default, as generated clients do. A
write may have a plain or dated idempotency key. Unrelated headers, their order and an offer of
HTTP/2 do not matter. The fast path does not verify credentials. It therefore requires the
``Authorization`` header to equal the value that Python last accepted on the connection.
"""

from typing import Any, ClassVar, Final

from raftcache.cache.ops import Result, Status
from raftcache.native import core
from raftcache.runtime.counters import FrontEndCounters
from raftcache.server.http.api import keys, multi_get
from raftcache.server.http.origins import AllowedHosts
from raftcache.server.http.problems import ProblemError, problem_for_result
from raftcache.server.http.responses import encode_response, format_date
from raftcache.server.net.context import ServerContext
from raftcache.server.net.fastpath import FastPath

ENDPOINTS: Final = (keys.get, keys.put, keys.delete, keys.incr, multi_get.get_many)
"""The endpoints that the fast path handles, indexed by the C extension's command kind."""
_ENDPOINT_NAMES: Final = {
    each.method.encode(): each.name for each in ENDPOINTS if "{key}" in each.path
}
_STATUSES: Final = (200, 201, 204, 304, 404, 409, 412)
"""The status codes of the responses that the C extension renders."""


def _problem_document(status: Status) -> bytes | None:
    """Return the constant part of the body if the C extension renders this failure, or None."""
    if status not in (Status.NOT_FOUND, Status.OUT_OF_BOUNDS, Status.PRECONDITION_FAILED):
        return None
    problem = problem_for_result(Result(status))
    body = ProblemError(problem.kind, problem.detail).response().body
    assert isinstance(body, bytes)
    return body


class HttpFastPath(FastPath):
    """The fast path shared by all HTTP connections of a node."""

    HANDLED: ClassVar = {
        "default_timeout": "timeout_of HttpConnection._parse",
        "max_batch_bytes": "read_json",
        "max_idempotency_key_bytes": "session_of",
        "max_key_bytes": "check_key SingleRequestHandler.__init__",
        "max_response_bytes": "get_many",
        "max_timeout": "timeout_of",
        "max_value_bytes": "put",
        "requests": "FrontEndCounters.observe",
        "seconds": "FrontEndCounters.observe",
    }
    IRRELEVANT: ClassVar = {
        "draining": "long_lived HttpConnection.keeps_alive",  # disables the fast path
        # Only for a request that Python handles, or that waits for the pool:
        "idle_handlers": "HttpConnection._pop_idle_handler HttpConnection._release_handler",
        "max_command_time": "Limits.max_extension_s",
        "keepalive_timeout": "SingleRequestHandler.__init__",  # aiohttp's own timer
        "max_wait": "_take_refresh_lease read_blocking",  # only with ?recache or ?wait
        "recaches": "_take_refresh_lease _write",  # only with ?recache or ?recache_token
        "traces": "observe",  # only with a sampled traceparent
    }

    def __init__(
        self, context: ServerContext, hosts: AllowedHosts, counters: FrontEndCounters
    ) -> None:
        super().__init__(context)
        self._counters = counters
        self.native.hosts = hosts.known
        self.native.errors = tuple(map(_problem_document, Status))
        self.native.max_idempotency_key_bytes = context.limits.max_idempotency_key_bytes
        self.native.max_batch_bytes = context.limits.max_batch_bytes
        self.native.max_timeout_ms = context.limits.max_timeout * 1000
        self.native.traces = context.traces is not None

    def before_replies(self, callers: core.Callers) -> None:
        self.native.date = format_date(int(self._service.wall())).encode()

    def count(self, kind: int, count: int, seconds: float) -> None:
        endpoint, status = divmod(kind, len(_STATUSES))
        self._counters.observe(ENDPOINTS[endpoint].name, _STATUSES[status], seconds, count)

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes:
        result = results[0]
        name = _ENDPOINT_NAMES[text[: text.index(b" ")]]
        if text.startswith(b"POST /v1/batch/get"):
            result = multi_get.failure_of(results) or result
            name = multi_get.get_many.name
        problem = problem_for_result(result)
        problem.explain_unavailability(self._service.reporter.no_cluster_reason)
        response = problem.response()
        self._counters.observe(name, response.status, self.seconds)
        return encode_response(response, format_date(int(self._service.wall())))
