"""Tests that spans reach a collector, which decodes them with OpenTelemetry's own definitions."""

import http.client
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
import redis
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from raftcache.server.traces import Traces
from raftcache.testing.cluster import Cluster
from tests.support.processes.secure import secure_cluster

pytestmark = pytest.mark.integration


@pytest.fixture
def collector() -> Iterator[tuple[str, list[bytes]]]:
    """Yield the URL of a collector and the list of request bodies that it has received."""
    bodies: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}", bodies
        server.shutdown()


def spans_in(bodies: list[bytes]) -> list[Any]:
    requests = map(ExportTraceServiceRequest.FromString, bodies)
    scopes = (scope for x in requests for each in x.resource_spans for scope in each.scope_spans)
    return [span for scope in scopes for span in scope.spans]


def test_sampled_requests_and_slow_commands_have_spans_without_keys(
    collector: tuple[str, list[bytes]],
) -> None:
    url, bodies = collector
    with Cluster(1, traces_endpoint=url, groups=1, memory=True) as cluster:
        connection = http.client.HTTPConnection(cluster.http_url.removeprefix("http://"))
        # After the first request, only sampled requests bypass the C fast path.
        for digit, flags in enumerate(["00", "00", "01", "zz", "03"], 1):
            parent = f"00-{str(digit) * 32}-{'a' * 16}-{flags}"
            headers = {"traceparent": parent, "tracestate": "shop=1"}
            connection.request("PUT", "/v1/keys/private", "personal", headers)
            with connection.getresponse() as response:
                assert response.status in (200, 201)
        connection.close()
        client = redis.Redis.from_url(cluster.redis_url)
        client.config_set("slowlog-log-slower-than", 0)
        client.get("private")
        cluster.stop(1)
    spans = spans_in(bodies)
    requests = [span for span in spans if span.name == "PUT /v1/keys/{key}"]
    assert [span.trace_id.hex() for span in requests] == ["3" * 32, "5" * 32]
    assert {span.parent_span_id.hex() for span in requests} == {"a" * 16}
    assert {span.trace_state for span in requests} == {"shop=1"}
    assert [span.parent_span_id for span in spans if span.name == "GET"] == [b""]
    assert not any(word in body for word in (b"private", b"personal") for body in bodies)


APPLICATION = """
import sys, raftcache
client, other = (raftcache.Client(url, discover=False, timeout=60) for url in sys.argv[2:])
client.set("private", "personal")
assert not {"opentelemetry", "pydantic"} & sys.modules.keys()

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export
client.set("private", "personal")
assert "raftcache.client.routing.tracing" not in sys.modules

trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter(sys.argv[1] + "/v1/traces")))
with trace.get_tracer("shop").start_as_current_span("checkout"):
    for each in client, other, client, other:
        each.set("private", "personal")
"""


def test_trace_connects_application_node_and_leader(collector: tuple[str, list[bytes]]) -> None:
    url, bodies = collector
    with secure_cluster(2, traces_endpoint=url, groups=1, memory=True) as cluster:
        command = [sys.executable, "-c", APPLICATION, url, *(x.http_url for x in cluster.nodes)]
        subprocess.run(command, env=os.environ | cluster.environment, check=True)
        cluster.stop(1, 2)
    by_id = {
        span.span_id: (span, {x.key: x.value.string_value for x in each.resource.attributes})
        for body in bodies
        for each in ExportTraceServiceRequest.FromString(body).resource_spans
        for scope in each.scope_spans
        for span in scope.spans
    }
    names = []
    nodes = []
    current = next(x.span_id for x in spans_in(bodies) if x.name == "forwarded write")
    while current:
        span, resource = by_id[current]
        names.append(span.name)
        nodes.append(resource.get("service.instance.id"))
        current = span.parent_span_id
    assert names[::-1] == ["checkout", "set", "PUT /v1/keys/{key}", "forwarded write"]
    assert {*nodes[:2]} == {"n1", "n2"}
    assert len({span.trace_id for span in spans_in(bodies)}) == 1
    assert not any(word in body for word in (b"private", b"personal") for body in bodies)


def test_close_does_not_wait_for_stalled_export(monkeypatch: pytest.MonkeyPatch) -> None:
    resumed = threading.Event()
    exported = threading.Event()

    def export(*_: object) -> None:
        resumed.wait(20)
        exported.set()

    monkeypatch.setattr("raftcache.server.traces.OTLPSpanExporter.export", export)
    traces = Traces("http://collector", "n1", lambda: 1.0)
    traces.slow_command("GET", 1, "client", 0.5)
    traces.close()
    assert not exported.is_set()
    resumed.set()
    assert exported.wait(20)
