"""Tests that spans follow the semantic conventions and W3C Trace Context."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState, use_span

from raftcache.client.routing.request import Request, Retry
from raftcache.client.routing.tracing import Tracer
from raftcache.server.traces import MAX_STATE_BYTES, Traces
from tests.support.clients.spans import Spans

PARENT = f"00-{'1' * 32}-{'2' * 16}-01"


@pytest.fixture
def spans():
    return Spans()


@pytest.fixture
def traces(spans, monkeypatch):
    monkeypatch.setattr("raftcache.server.traces.OTLPSpanExporter", lambda *_, **__: spans)
    traces = Traces("http://127.0.0.1", "n1", lambda: 1.0)
    yield traces
    traces.close()


@pytest.mark.parametrize(
    ("tls", "status", "scheme", "error"), [(False, 404, "http", None), (True, 503, "https", "503")]
)
def test_request_has_scheme_and_error_type(traces, spans, tls, status, scheme, error):
    context = SimpleNamespace()
    traces.request(PARENT, "", "GET", tls, context)("/v1/keys/{key}", status)
    traces.close()
    (span,) = spans.get_finished_spans()
    assert (span.attributes["url.scheme"], span.attributes.get("error.type")) == (scheme, error)
    assert context.traceparent == f"00-{'1' * 32}-{span.context.span_id:016x}-01"


@pytest.mark.parametrize(("count", "forwarded_count"), [(2, 2), (8, MAX_STATE_BYTES // 104)])
def test_tracestate_reaches_the_leader(traces, spans, count, forwarded_count):
    members = [f"v{number}={'a b' * 33}c" for number in range(count)]
    context = SimpleNamespace()
    traces.request(PARENT, ", ".join(members), "PUT", False, context)("/", 200)
    traces.forwarded(batch := Mock(group=0), [context.traceparent])
    batch.attempt_ended(batch, SimpleNamespace(name="OK"), None)
    traces.close()
    request, forwarded = spans.get_finished_spans()
    assert forwarded.parent.span_id == request.context.span_id
    assert request.context.trace_state.to_header() == ",".join(members)
    assert forwarded.context.trace_state.to_header() == ",".join(members[:forwarded_count])


@pytest.mark.parametrize(
    ("client", "address", "port"),
    [("::1:50", "::1", 50), ("/run/a:0", "/run/a", None), ("unknown", "unknown", None)],
)
def test_slow_command_separates_address_and_port(traces, spans, client, address, port):
    traces.slow_command("GET", 1, client, 0.5)
    traces.close()
    attributes = spans.get_finished_spans()[0].attributes
    assert (attributes["client.address"], attributes.get("client.port")) == (address, port)


async def test_client_sends_tracestate(spans):
    request = Request(Retry.REPEATABLE, b"GET", b"/v1/keys/a")

    async def send(_):
        return request.headers

    parent = SpanContext(1, 2, True, TraceFlags(1), TraceState([("shop", "1")]))
    with use_span(NonRecordingSpan(parent)):
        headers = await Tracer(spans.provider.get_tracer("test")).request(request, send)
    assert headers.endswith(b"-01\r\ntracestate: shop=1\r\n")
