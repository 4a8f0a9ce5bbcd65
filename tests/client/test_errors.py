"""Tests of the client's arguments, and of how it classifies failures, against stub servers."""

import asyncio
import json
import pickle
import socket
import subprocess
import sys
from typing import Any

import pytest

import raftcache
from raftcache import Client
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Connection, Node
from raftcache.client.transport.drivers import BLOCKING, run
from raftcache.testing.cluster import Cluster
from tests.support.cli.stub import Stub, StubFactory
from tests.support.waiting import WAIT_TIMEOUT_S


def failing(stub: StubFactory, status: int, kind: str) -> Stub:
    document = {"type": f"urn:raftcache:problem:{kind}", "detail": kind, "version": 7}
    return stub(status, json.dumps(document).encode())


def connect(*nodes: Stub, **options: Any) -> Client:
    return Client([node.url for node in nodes], discover=False, **options)


@pytest.mark.parametrize(
    ("status", "kind", "expected"),
    [
        (400, "bad-request", raftcache.InvalidRequest),
        (401, "unauthorized", raftcache.Forbidden),
        (403, "forbidden", raftcache.Forbidden),
        (409, "not-an-integer", raftcache.WrongType),
        (409, "out-of-bounds", raftcache.OutOfBounds),
        (409, "idempotency-time-superseded", raftcache.OutcomeUnknown),
        (412, "precondition-failed", raftcache.Conflict),
        (413, "value-too-large", raftcache.TooLarge),
        (507, "out-of-memory", raftcache.OutOfMemory),
    ],
)
def test_problem_selects_exception_and_is_not_retried(
    stub: StubFactory, status: int, kind: str, expected: type[raftcache.Error]
) -> None:
    node = failing(stub, status, kind)
    with pytest.raises(expected) as caught:
        connect(node).incr("k")
    assert len(node.requests) == 1
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), copy.problem) == (expected, kind)


@pytest.mark.parametrize(("code", "status", "keys"), [(503, "unavailable", 2), (504, "unknown", 1)])
def test_batch_with_rejected_date_gets_a_new_key_only_if_nothing_was_applied(
    stub: StubFactory, monkeypatch: pytest.MonkeyPatch, code: int, status: str, keys: int
) -> None:
    monkeypatch.setattr("raftcache.client.routing.call.HEDGE_AFTER_S", WAIT_TIMEOUT_S)
    failed = [{"code": 409, "time_us": 2**60}, {"code": code, "status": status}]
    node = stub(200)
    deleted = [{"code": 200, "status": "ok"}] * 2

    def fail_once(target: str) -> None:
        node.body = json.dumps({"results": deleted if node.body else failed}).encode()

    node.before_response = fail_once
    assert connect(node, timeout=WAIT_TIMEOUT_S).delete_many(["a", "b"]) == 2
    assert len({each.headers["Idempotency-Key"] for each in node.requests}) == keys


def test_timeout_without_attempt_in_doubt_is_unavailable(stub: StubFactory) -> None:
    with pytest.raises(raftcache.Unavailable):
        connect(failing(stub, 503, "unavailable"), timeout=0.5).set("k", "v")


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (400, "bad-request"),
        (401, "unauthorized"),
        (403, "forbidden"),
        (413, "value-too-large"),
        (503, "unavailable"),
        (507, "out-of-memory"),
    ],
)
def test_rejection_after_attempt_in_doubt_is_outcome_unknown(
    stub: StubFactory, status: int, kind: str
) -> None:
    with pytest.raises(raftcache.OutcomeUnknown):
        connect(
            failing(stub, 504, "outcome-unknown"), failing(stub, status, kind), timeout=0.3
        ).set("k", "v")


def test_refused_connection_after_attempt_in_doubt_is_outcome_unknown(
    stub: StubFactory, dead_url: str
) -> None:
    node = failing(stub, 504, "outcome-unknown")
    client = Client([node.url, dead_url, failing(stub, 403, "forbidden").url], discover=False)
    with pytest.raises(raftcache.OutcomeUnknown):
        client.set("k", "v")


def test_503_of_a_proxy_leaves_write_in_doubt_but_not_read(stub: StubFactory) -> None:
    client = connect(stub(503, b"<html>"), timeout=0.1)
    with pytest.raises(raftcache.OutcomeUnknown):
        client.set("k", "v")
    with pytest.raises(raftcache.Unavailable):
        client.get("k")


@pytest.mark.parametrize("code", [400, 413, 507])
def test_batch_rejection_after_attempt_in_doubt_is_outcome_unknown(
    stub: StubFactory, code: int
) -> None:
    results = [{"code": code, "status": "rejected", "detail": "rejected"}]
    rejecting = stub(200, json.dumps({"results": results}).encode())
    with pytest.raises(raftcache.OutcomeUnknown):
        connect(stub(0), rejecting).set_many({"k": "v"})


@pytest.mark.parametrize("status", [507, 520, 524])
def test_any_5xx_of_a_proxy_is_retried(stub: StubFactory, status: int) -> None:
    proxy = stub(status, b"<html>")
    node = stub(200, b"v", ETag='"1"')
    assert connect(proxy, node).get("k") == b"v"
    connect(proxy, node).set("k", "v")
    with pytest.raises(raftcache.OutcomeUnknown):
        connect(proxy, node).command("INCR", "k")


def test_write_is_not_sent_after_waiting_most_of_its_timeout(stub: StubFactory) -> None:
    node = stub(0)
    dispatcher = Dispatcher(node.url, {"timeout": 1, "max_connections": 1})

    async def write() -> None:
        release = await dispatcher.asyncio.admit(0)
        assert release is not None
        loop = asyncio.get_running_loop()
        loop.call_soon(loop.call_later, 0.95, release)  # counts from the start of the wait
        await dispatcher.send(dispatcher.asyncio, Request(Retry.WITH_KEY, b"PUT", b"/v1/keys/k"))

    with pytest.raises(raftcache.Unavailable, match="max_connections"):
        asyncio.run(write())
    assert not node.requests
    assert not dispatcher.nodes[0].failures


def test_delete_prefix_timeout_is_not_capped_by_node_limit(stub: StubFactory) -> None:
    client = connect(node := stub(200, b'{"deleted": 0}'))
    client.delete_prefix("p", timeout=600)
    assert "timeout=" not in node.requests[0].target


def test_discovery_closes_idle_connections_to_removed_member(stub: StubFactory) -> None:
    dispatcher = Dispatcher(stub(200, b'{"cluster_id": "own", "members": []}').url, {})
    removed = Node("http://removed", b"", None, is_seed=False)
    dispatcher.nodes += (removed,)
    with socket.socket() as sock:
        dispatcher.process().idle[removed.url] = [Connection(removed, sock)]
        run(dispatcher.send(BLOCKING, Request(Retry.READ, b"GET", b"/healthz")))
        assert removed not in dispatcher.nodes
        assert sock.fileno() == -1


@pytest.mark.slow
def test_client_timeout_may_exceed_max_timeout_of_node() -> None:
    with (
        Cluster(1, groups=1, memory=True, default_timeout="5s", max_timeout="5s") as cluster,
        cluster.client(timeout=30) as client,
    ):
        client.set("p:1", "v")
        assert client.delete_prefix("p:", timeout=30) == 1
        client.flush()
        with pytest.raises(raftcache.InvalidRequest, match="at most 5 seconds"):
            client.get_json("/v1/keys/k?timeout=30s")


def test_404_of_a_proxy_is_not_a_miss(stub: StubFactory) -> None:
    with pytest.raises(raftcache.Error, match="HTTP status 404"):
        connect(stub(404, b"<html>")).get("k")


def test_unreachable_cluster_is_reported_before_timeout(dead_url: str) -> None:
    with pytest.raises(raftcache.Unreachable, match=dead_url):
        Client(dead_url, timeout=3600).set("k", "v")


def test_writes_reuse_idempotency_key_with_later_date(stub: StubFactory) -> None:
    client = connect(node := stub(200, ETag='"1"'))
    client.set("a", "1")
    client.set("a", "2")
    first, second = (request.headers for request in node.requests)
    assert first["Idempotency-Key"] == second["Idempotency-Key"]
    assert int(first["Idempotency-Time"]) < int(second["Idempotency-Time"])


def test_credentials_come_from_arguments_then_url_then_environment(
    stub: StubFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stub(200, ETag='"1"')
    monkeypatch.setenv("RAFTCACHE_URLS", node.url)
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "e")
    with_user = node.url.replace("//", "//u:%40@")
    Client(with_user, discover=False, user="a", password="b").get("k")
    Client(with_user, discover=False).get("k")
    Client(discover=False).get("k")
    sent = [request.headers["Authorization"] for request in node.requests]
    assert sent == ["Basic YTpi", "Basic dTpA", "Basic ZGVmYXVsdDpl"]


@pytest.mark.parametrize(
    "url",
    [
        "",
        "redis://u:sesame@h",
        "http://h/path",
        "http://h:port",
        "http://sesame:1#2@h",
        "unix://:sesame@/s",
    ],
)
def test_invalid_url_is_rejected_without_echoing_it(url: str) -> None:
    with pytest.raises(ValueError, match="URL") as caught:
        Client(url)
    assert "sesame" not in str(caught.value)


def test_invalid_arguments_are_rejected_before_sending(dead_url: str) -> None:
    client: Any = Client(dead_url)
    with pytest.raises(TypeError, match="codec"):
        client.set("k", {"a": 1})
    with pytest.raises(TypeError, match="single key"):
        client.get_many("key")
    with pytest.raises(TypeError, match="year"):
        client.cached("report:{year}")(lambda month: "")
    with pytest.raises(TypeError, match="pasword"):
        Client(pasword="x")  # type: ignore[call-arg]
    with pytest.raises(raftcache.InvalidRequest, match="ttl must be at most 9007199254740 seconds"):
        client.set("k", "v", ttl=1e30)
    for call in (lambda: client.get(""), lambda: client.set("k", "v", ttl=0)):
        with pytest.raises(raftcache.InvalidRequest):
            call()


@pytest.mark.parametrize(
    ("call", "kind", "message"),
    [
        (lambda c: c.set("k", "v", ttl="5s"), TypeError, "ttl must be a number of seconds"),
        (lambda c: Client(timeout=None), TypeError, "timeout must be a number"),  # type: ignore[arg-type]
        (lambda c: c.set("k", "v", if_version=-1), ValueError, "if_version must be between 0"),
        (lambda c: c.delete("k", if_version="1"), TypeError, "if_version must be an integer"),
        (lambda c: c.set_many([("k", "v")]), TypeError, "values must be a mapping"),
        (lambda c: c.incr("k", 1.5), TypeError, "by must be an integer"),
        (lambda c: c.entry("k", consistency="strong"), ValueError, "consistency must be"),
        (lambda c: c.delete_prefix(), ValueError, "use flush"),
        (lambda c: c.command("SET", "a", None), TypeError, "An argument must be"),
        (lambda c: c.namespace(codec="json"), TypeError, "codec must be an object with dumps"),
        (lambda c: c.cached("k", codec=str), TypeError, "codec must be an object with dumps"),
        (lambda c: c.cached(lambda year: "")(2026), TypeError, "cached needs a key"),
        (lambda c: c.cached(lambda year: "")(year=2026), TypeError, "cached needs a key"),
        (lambda c: c.cached(lambda: "")(), TypeError, "cached needs a key"),
        (lambda c: c.transaction(asyncio.sleep), TypeError, "sleep is a coroutine function"),
    ],
)
def test_invalid_argument_is_named_in_message(
    dead_url: str, call: Any, kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=message):
        call(Client(dead_url))


def test_conflict_reports_version_instead_of_http_headers(stub: StubFactory) -> None:
    with pytest.raises(raftcache.Conflict, match="exists and has version 7"):
        connect(failing(stub, 412, "precondition-failed")).set("k", "v", if_version=0)


def test_transaction_follows_self_in_methods(dead_url: str) -> None:
    client = Client(dead_url)

    class Account:
        @client.transaction
        def blocking(self, tx: raftcache.Transaction[bytes], amount: int) -> object:
            return self, type(tx), amount

        @client.aio.transaction
        async def awaited(self, tx: raftcache.AsyncTransaction[bytes], amount: int) -> object:
            return self, type(tx), amount

    account = Account()
    assert account.blocking(1) == (account, raftcache.Transaction, 1)
    assert asyncio.run(account.awaited(2)) == (account, raftcache.AsyncTransaction, 2)


def test_lock_timeout_limits_requests_to_unavailable_cluster(stub: StubFactory) -> None:
    client = connect(failing(stub, 503, "unavailable"), timeout=3600)
    with pytest.raises(raftcache.Unavailable):
        client.lock("l", timeout=0.01).acquire()


def test_discovered_address_of_other_cluster_gets_no_credentials(stub: StubFactory) -> None:
    other = stub(200, **{"Raftcache-Cluster-Digest": "other"})
    status = {"cluster_id": "own", "members": [{"url": other.url, "self": False}]}
    seed = stub(200, json.dumps(status).encode())
    client = Client(seed.url, password="sesame", timeout=1)
    client.get_json("/v1/cluster")
    seed.close()
    with pytest.raises(raftcache.Unavailable, match="not a member"):
        client.get("k")
    assert not any("Authorization" in request.headers for request in other.requests)


def test_cached_function_is_computed_while_cluster_is_unreachable(dead_url: str) -> None:
    assert Client(dead_url).cached("square:{x}", codec=json)(lambda x: x * x)(3) == 9


def test_client_imports_neither_server_nor_slow_modules() -> None:
    code = "import raftcache, sys; raftcache.Client(); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {x.split(".")[1] for x in modules if x.startswith("raftcache.")} == {"client", "common"}
    helpers = {x.split(".")[2] for x in modules if x.startswith("raftcache.common.")}
    assert helpers == {"credential_format", "hash_tags", "lease_clock", "network_errors"}
    assert not {"asyncio", "aiohttp", "ssl", "wsproto", "cachetools"} & set(modules)
