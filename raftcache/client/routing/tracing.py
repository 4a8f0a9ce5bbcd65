"""OpenTelemetry spans, by the semantic conventions for database clients.

This module is imported only once the application has a tracer provider. A span has the type of an
exception, but neither its message nor its traceback, which can contain keys and values.

A missing key and a ``Conflict`` are not errors. Near cache hits, discovery and health checks have
no spans. Locks are renewed together, so ``renew_lock`` appears in the trace of only one of them.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from opentelemetry import context, trace

from raftcache import __version__
from raftcache.client.errors import Conflict
from raftcache.client.routing.request import Request
from raftcache.client.transport.connection import Node, Response

_OPERATIONS: Final = {b"GET": "get", b"PUT": "set", b"DELETE": "delete"}


def create(provider: Any) -> Tracer | None:
    """Return a tracer of ``provider`` or the global one, or None if that is disabled."""
    tracer = trace.get_tracer("raftcache.client", __version__, provider)
    return None if isinstance(tracer, trace.NoOpTracer) else Tracer(tracer)


class Tracer:
    current_context = staticmethod(context.get_current)

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    async def call[T](
        self, name: str, steps: Callable[[], Awaitable[T]], outcome: Callable[[], Any] = dict
    ) -> T:
        """Execute ``steps`` in a span, which then receives the attributes ``outcome()``."""
        with _ending(span := self._tracer.start_span(name)):
            token = context.attach(trace.set_span_in_context(span))
            try:
                result = await steps()
            finally:
                context.detach(token)
            span.set_attributes(outcome())
            return result

    async def request(self, request: Request, send: Callable[..., Awaitable[Response]]) -> Response:
        """Execute ``send(on_response)`` in one span for all attempts, and add the trace context."""
        name = request.operation or _OPERATIONS.get(request.method, "batch")
        headers = request.headers
        attributes: dict[str, Any] = {"db.system.name": "raftcache", "db.operation.name": name}
        if request.batch_size > 1:
            attributes["db.operation.batch.size"] = request.batch_size
        kind = trace.SpanKind.CLIENT
        span = self._tracer.start_span(name, request.trace_context, kind, attributes)

        def on_response(node: Node, response: Response) -> None:
            span.set_attribute("db.response.status_code", str(response.status))
            span.set_attribute("server.address", node.path or node.host)
            if not node.path:
                span.set_attribute("server.port", node.port)

        with _ending(span, Conflict):  # a normal outcome of ``add``, ``update`` and locks
            try:
                if (own := span.get_span_context()).is_valid:
                    ids = own.trace_id, own.span_id, own.trace_flags
                    request.headers += b"traceparent: 00-%032x-%016x-%02x\r\n" % ids
                    if own.trace_state:
                        state = own.trace_state.to_header().encode()
                        request.headers += b"tracestate: %s\r\n" % state
                return await send(on_response)
            finally:
                request.headers = headers  # ``OutcomeUnknown.retry`` sends the request again


@contextlib.contextmanager
def _ending(span: trace.Span, *expected: type[Exception]) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not isinstance(error, expected):
            module = type(error).__module__.removesuffix(".client.errors")
            name = f"{module}.{type(error).__qualname__}".removeprefix("builtins.")
            span.set_attribute("error.type", name)
            span.set_status(trace.StatusCode.ERROR)
        raise
    finally:
        span.end()
