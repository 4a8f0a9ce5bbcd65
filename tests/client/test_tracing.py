"""Tests of the client's spans. ``tests/server/test_traces.py`` follows a trace to the leader."""

import asyncio
from collections.abc import Iterator

import pytest
from cachetools import LRUCache
from opentelemetry.trace import NoOpTracerProvider, SpanKind

from raftcache import Client, CommandFailed, Conflict, LockTimeout
from raftcache.testing.cluster import Cluster
from tests.support.clients.spans import Spans
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def spans() -> Iterator[Spans]:
    yield (spans := Spans())
    assert not any("private" in each.to_json().lower() for each in spans.get_finished_spans())


@pytest.fixture
def client(shared: Cluster, spans: Spans) -> Iterator[Client]:
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None, tracer_provider=spans.provider) as client:
        yield client


async def test_each_request_has_one_span(client: Client, spans: Spans) -> None:
    calls = {"set": ("k", "private"), "get": ("k",), "add": ("k", ""), "exists": ("k",)}
    calls |= {"incr": ("n",), "expire": ("k", 9), "delete": ("missing",), "get_many": ([*"ab"],)}
    calls |= {"set_many": ({"a": ""},), "delete_many": (["a"],), "delete_prefix": ()}
    keys = client.namespace("private:")
    with spans.root() as root:
        for name, arguments in calls.items():
            getattr(keys, name)(*arguments)
            await getattr(keys.aio, name)(*arguments)
    assert spans.below(root) == [name for name in calls for _ in range(2)]
    assert all(each.status.is_ok for each in spans.get_finished_spans())
    span = spans.named("get_many")[0]
    assert span.kind is SpanKind.CLIENT
    assert span.attributes["db.system.name"] == "raftcache" and span.attributes["server.port"]
    assert span.attributes["db.operation.batch.size"] == 2


def test_retries_share_a_span(shared: Cluster, spans: Spans) -> None:
    with LossyProxy(shared.node(1).http_url) as proxy:
        proxy.lose(b"traceparent: 00-")
        Client(proxy.url, discover=False, tracer_provider=spans.provider).incr("private-retry")
        assert proxy.lost == len(spans.get_finished_spans()) == 1


def test_locks_and_transactions_stay_in_the_trace(client: Client, spans: Spans) -> None:
    with spans.root() as root, client.lock("private", ttl=3):
        client.transaction(lambda tx: tx.set("private", tx.get("private", "")))()
        with pytest.raises(LockTimeout, match="private"):
            client.lock("private", timeout=0).acquire()
        wait_until(lambda: spans.named("renew_lock"), "a renewal")
    assert {*spans.below(root)} == {"lock", "transaction", "renew_lock", "release_lock"}
    assert spans.below(*spans.named("transaction")) == ["get", "commit"]
    assert spans.named("lock")[1].attributes == {"error.type": "raftcache.LockTimeout"}


def test_conflict_fails_only_the_span_that_it_ends(client: Client, spans: Spans) -> None:
    with pytest.raises(Conflict):
        client.transaction(lambda _: client.delete("private-missing", if_version=1))()
    failed = [x.name for x in spans.get_finished_spans() if not x.status.is_ok]
    assert failed == ["transaction"]


def test_failed_spans_have_no_message(client: Client, spans: Spans) -> None:
    with pytest.raises(CommandFailed, match="private"):
        client.command("eval", "return redis.error_reply('private')", 0)
    with pytest.raises(KeyError):
        client.get_or_compute("private-error", lambda: {}["private"])
    failed = [x.name for x in spans.get_finished_spans() if not x.status.is_ok]
    assert failed == ["EVAL", "get_or_compute"]


async def test_concurrent_cached_calls_have_their_own_spans(client: Client, spans: Spans) -> None:
    echo = client.cached("private-{result}")(asyncio.sleep)
    await asyncio.gather(echo(0, 1), echo(0, 2))
    await echo(0, 1)
    found = [(x.attributes["raftcache.hit"], spans.below(x)) for x in spans.named("cached sleep")]
    assert found == [(False, ["get", "acquire_lease", "set"])] * 2 + [(True, ["get"])]


def test_near_hits_have_no_span(shared: Cluster, spans: Spans) -> None:
    with shared.client(near=LRUCache(8), tracer_provider=spans.provider) as client:
        function = client.cached("near:private")(lambda: b"v")

        def hits_twice() -> bool:
            spans.clear()
            before = client.stats.near_hits
            assert function() == client.get("near:private")
            return client.stats.near_hits == before + 2

        wait_until(hits_twice, "near cache hits")
        assert not spans.get_finished_spans()


def test_no_op_provider_disables_tracing() -> None:
    assert Client(tracer_provider=NoOpTracerProvider())._keys.dispatcher.tracer() is None
