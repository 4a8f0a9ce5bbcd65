"""OpenTelemetry tracing, exported with OTLP over HTTP.

An HTTP request gets a span in the caller's trace if that trace is sampled (``traceparent``, W3C
Trace Context). RESP carries no trace context, so commands that qualify for ``SLOWLOG`` start their
own traces. Spans never contain keys or values, and attribute names follow the OpenTelemetry
semantic conventions. A background thread exports the spans and drops those that the collector does
not accept.

If a node forwards a traced request, the recipient adds a child span for each attempt.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Final

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from raftcache import __version__
from raftcache.cache.command_batch import Results
from raftcache.cluster.batches import Batch
from raftcache.cluster.request_context import RequestContext
from raftcache.raft.log.proposals import ProposalOutcome

SLOW_SPANS_PER_S: Final = 10
"""On an overloaded node every command is slow, and a span for each would add to the load."""
EXPORT_TIMEOUT_S: Final = 2.0
"""Timeout for sending spans to the collector."""
MAX_STATE_BYTES: Final = 512
"""How much of a ``tracestate`` is forwarded. W3C Trace Context recommends at least 512."""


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
        self._second = 0
        self._slow_spans = 0

    def _now_ns(self) -> int:
        return int(self._wall() * 1e9)

    def _start(self, name: str, parent: str) -> trace.Span:
        """Start a span, which records nothing unless it is sampled.

        ``parent`` is a ``traceparent``, optionally followed by a space and a ``tracestate``.
        """
        parent, _, state = parent.partition(" ")
        headers = {"traceparent": parent, "tracestate": state}
        context = TraceContextTextMapPropagator().extract(headers)
        if not trace.get_current_span(context).get_span_context().trace_flags.sampled:
            return trace.INVALID_SPAN
        return self._tracer.start_span(
            name, context, trace.SpanKind.SERVER, start_time=self._now_ns()
        )

    def request(
        self, parent: str, state: str, method: str, tls: bool, context: RequestContext
    ) -> Callable[[str, int], None]:
        """Start a request's span. Return the function that exports it, given route and status."""
        if (span := self._start(method, f"{parent} {state}")).is_recording():
            own = span.get_span_context()
            state = own.trace_state.to_header()
            if len(state) > MAX_STATE_BYTES:
                state = state[: MAX_STATE_BYTES + 1].rpartition(",")[0]
            context.traceparent = f"00-{own.trace_id:032x}-{own.span_id:016x}-01 {state}".rstrip()

        def end(route: str, status: int) -> None:
            span.update_name(f"{method} {route}")
            span.set_attributes({"http.request.method": method, "http.route": route})
            span.set_attribute("url.scheme", "https" if tls else "http")
            span.set_attribute("http.response.status_code", status)
            if status >= 500:
                span.set_attribute("error.type", str(status))
                span.set_status(trace.StatusCode.ERROR)
            span.end(self._now_ns())

        return end

    def forwarded(self, batch: Batch, parents: Sequence[str]) -> None:
        """Add a span to each trace in another node's batch, until its attempt ends."""
        spans = [self._start(f"forwarded {batch.kind.name.lower()}", each) for each in parents]
        reply = batch.attempt_ended

        def end(ended: Batch, outcome: ProposalOutcome, results: Results) -> None:
            while spans:  # a read may be executed again
                span = spans.pop()
                span.set_attribute("raftcache.group", ended.group)
                span.set_attribute("raftcache.outcome", outcome.name.lower())
                span.end(self._now_ns())
            reply(ended, outcome, results)

        batch.attempt_ended = end

    def slow_command(self, name: str, commands: int, client: str, seconds: float) -> None:
        """Record a slow pipeline that has just completed. ``name`` is its first command."""
        if (second := int(self._wall())) != self._second:
            self._second = second
            self._slow_spans = 0
        self._slow_spans += 1
        if self._slow_spans <= SLOW_SPANS_PER_S:
            host, _, port = client.rpartition(":")
            attributes: dict[str, str | int] = {
                "db.system.name": "redis",
                "db.operation.name": name,
                "client.address": host or client,
            }
            if host and port != "0":
                attributes["client.port"] = int(port)
            if commands > 1:
                attributes["db.operation.batch.size"] = commands
            end_ns = self._now_ns()
            kind = trace.SpanKind.SERVER
            start_ns = end_ns - int(seconds * 1e9)
            self._tracer.start_span(name, None, kind, attributes, start_time=start_ns).end(end_ns)

    def close(self) -> None:
        """Flush pending spans and stop the exporter, waiting up to ``EXPORT_TIMEOUT_S``."""
        flushing = threading.Thread(target=self._provider.shutdown, daemon=True)
        flushing.start()
        flushing.join(EXPORT_TIMEOUT_S)
