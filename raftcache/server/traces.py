"""OpenTelemetry tracing, exported with OTLP over HTTP.

An HTTP request gets a span in the caller's trace if that trace is sampled (``traceparent``, W3C
Trace Context). RESP carries no trace context, so commands that qualify for ``SLOWLOG`` start their
own traces. Spans never contain keys or values, and attribute names follow the OpenTelemetry
semantic conventions. A background thread exports the spans and drops those that the collector does
not accept.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from raftcache import __version__

SLOW_SPANS_PER_S: Final = 10
"""On an overloaded node every command is slow, and a span for each would add to the load."""
EXPORT_TIMEOUT_S: Final = 2.0
"""Timeout for sending spans to the collector."""


class Traces:
    """A node's span exporter. ``endpoint`` is a base URL, and ``wall`` the cluster time."""

    def __init__(self, endpoint: str, node: str, wall: Callable[[], float]) -> None:
        self._wall = wall
        attributes = {
            "service.name": "raftcache",
            "service.version": __version__,
            "service.instance.id": node,
        }
        resource = Resource.create(attributes).merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        url = endpoint.rstrip("/").removesuffix("/v1/traces") + "/v1/traces"
        exporter = OTLPSpanExporter(url, timeout=EXPORT_TIMEOUT_S)
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("raftcache", __version__)
        self._second, self._slow_spans = 0, 0

    def request(self, parent: str, method: str, route: str, status: int, seconds: float) -> None:
        """Record a request that has just completed, if its ``traceparent`` is sampled."""
        context = TraceContextTextMapPropagator().extract({"traceparent": parent})
        if trace.get_current_span(context).get_span_context().trace_flags.sampled:
            attributes: dict[str, str | int] = {
                "http.request.method": method,
                "http.route": route,
                "http.response.status_code": status,
            }
            self._span(f"{method} {route}", attributes, seconds, context, failed=status >= 500)

    def slow_command(self, name: str, commands: int, client: str, seconds: float) -> None:
        """Record a slow pipeline that has just completed. ``name`` is its first command."""
        if (second := int(self._wall())) != self._second:
            self._second, self._slow_spans = second, 0
        self._slow_spans += 1
        if self._slow_spans <= SLOW_SPANS_PER_S:
            attributes: dict[str, str | int] = {
                "db.system.name": "redis",
                "db.operation.name": name,
                "client.address": client,
            }
            if commands > 1:
                attributes["db.operation.batch.size"] = commands
            self._span(name, attributes, seconds)

    def _span(
        self,
        name: str,
        attributes: Mapping[str, str | int],
        seconds: float,
        context: Context | None = None,
        failed: bool = False,
    ) -> None:
        end_ns = int(self._wall() * 1e9)
        start_ns = end_ns - int(seconds * 1e9)
        kind = trace.SpanKind.SERVER
        span = self._tracer.start_span(name, context, kind, attributes, start_time=start_ns)
        if failed:
            span.set_status(trace.StatusCode.ERROR)
        span.end(end_ns)

    def close(self) -> None:
        """Flush pending spans and stop the exporter, waiting up to ``EXPORT_TIMEOUT_S``."""
        flushing = threading.Thread(target=self._provider.shutdown, daemon=True)
        flushing.start()
        flushing.join(EXPORT_TIMEOUT_S)
