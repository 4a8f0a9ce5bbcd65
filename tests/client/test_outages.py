"""Tests of overlapping attempts and of outages, against stub servers."""

import asyncio
import contextlib
import json
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache import Client, Forbidden, OutcomeUnknown, Unavailable
from raftcache.client.api import locks
from raftcache.client.routing import call
from raftcache.client.routing.pool import probe_node
from raftcache.client.transport.connection import Connection
from raftcache.client.transport.drivers import BackgroundDriver, run
from tests.support.cli.stub import Stub, StubFactory
from tests.support.clients.interruptions import TimeLimitError
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration
Invoke = Callable[..., Any]


@pytest.fixture(autouse=True)
def early_hedging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call, "HEDGE_AFTER_S", 0.05)


@pytest.fixture(params=["blocking", "asyncio"])
def invoke(request: pytest.FixtureRequest) -> Invoke:
    """Return a function that calls a client's method, under asyncio in a new loop each time."""
    if request.param == "blocking":
        return lambda client, name, *args: getattr(client, name)(*args)
    return lambda client, name, *args: asyncio.run(getattr(client.aio, name)(*args))


@pytest.fixture
def thawed() -> Iterator[threading.Event]:
    yield (event := threading.Event())
    event.set()


@pytest.fixture
def frozen(stub: StubFactory, thawed: threading.Event) -> Stub:
    node = stub(200, b"v", ETag='"1"')
    node.before_response = lambda _: thawed.wait()
    return node


def problem(kind: str, **fields: object) -> bytes:
    return json.dumps({"type": f"urn:raftcache:problem:{kind}", "detail": kind, **fields}).encode()


def connect(*nodes: Stub, timeout: float = WAIT_TIMEOUT_S) -> Client:
    return Client([node.url for node in nodes], discover=False, timeout=timeout)


def attempts(node: Stub, key: str = "") -> list[dict[str, str]]:
    return [each.headers for each in node.requests if each.target.startswith(f"/v1/keys/{key}")]


def delay_until_hedged(slow: Stub, other: Stub) -> None:
    slow.before_response = lambda _: wait_until(lambda: other.requests, "the second attempt")


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    own = [x.getMessage() for x in caplog.records if x.thread == threading.get_ident()]
    return [message.split()[1].rstrip(":") for message in own]


def test_slow_response_is_used_after_another_attempt_has_started(
    stub: StubFactory, frozen: Stub, invoke: Invoke
) -> None:
    slow = stub(200, ETag='"7"')
    first = iter([True])

    def respond_only_to_first_attempt(target: str) -> None:
        if not next(first, False):
            frozen.before_response(target)
        wait_until(lambda: frozen.requests, "the second attempt")

    slow.before_response = respond_only_to_first_attempt
    assert invoke(connect(slow, frozen), "set", "k", "v") == 7
    sent = attempts(slow) + attempts(frozen)
    assert len({(x["Idempotency-Key"], x["Idempotency-Time"]) for x in sent}) == 1


def test_silent_dns_server_does_not_prevent_failover(
    stub: StubFactory, thawed: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stub(200, b"v", ETag='"1"')
    resolve = socket.getaddrinfo

    def hang_for_name(host: str, *args: Any, **kwargs: Any) -> Any:
        return thawed.wait() if host == "silent" else resolve(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", hang_for_name)
    assert Client(["silent", node.url.replace("127.0.0.1", "localhost")]).get("k") == b"v"


def test_frozen_backend_of_only_url_is_bypassed(frozen: Stub, thawed: threading.Event) -> None:
    first = iter([True])
    frozen.before_response = lambda _: next(first, False) and thawed.wait()
    assert connect(frozen).get("k") == b"v"


@pytest.mark.parametrize(
    ("status", "body"),
    [(403, problem("forbidden")), (409, problem("idempotency-time-rejected", time_us=2**60))],
    ids=["permission", "date"],
)
def test_rejection_of_first_attempt_leaves_second_in_doubt(
    stub: StubFactory, frozen: Stub, status: int, body: bytes
) -> None:
    delay_until_hedged(slow := stub(status, body), frozen)
    with pytest.raises(OutcomeUnknown):
        connect(slow, frozen, timeout=0.7).set("k", "v")
    assert len({each["Idempotency-Time"] for each in attempts(slow)}) == 1


def test_rejection_of_all_overlapping_attempts_is_not_applied(stub: StubFactory) -> None:
    slow, other = (stub(403, problem("forbidden")) for _ in range(2))
    delay_until_hedged(slow, other)
    with pytest.raises(Forbidden):
        connect(slow, other).set("k", "v")


def test_command_is_sent_once_if_a_node_resumes(
    stub: StubFactory, frozen: Stub, thawed: threading.Event
) -> None:
    other = stub(200, b'{"result": 1}')
    frozen.body = other.body
    other.before_response = lambda _: (thawed.set(), threading.Event().wait(0.2))
    assert connect(frozen, other).command("INCR", "k") == 1
    assert [each.method for each in frozen.requests + other.requests].count("POST") == 1


@pytest.mark.parametrize("fault", ["silence", "disconnect", "proxy", "quorum"])
def test_outage_ends_retries_until_recovery_and_is_logged_once(
    frozen: Stub,
    thawed: threading.Event,
    invoke: Invoke,
    fault: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = connect(frozen, timeout=0.4)
    cause = "timed out"
    if fault != "silence":
        thawed.set()
        frozen.status, frozen.body, cause = {
            "disconnect": (0, b"", "closed"),
            "proxy": (502, b"<html>", "502 from a proxy"),
            "quorum": (503, problem("unavailable"), "unavailable"),
        }[fault]
        monkeypatch.setattr(call, "PROBE_WAIT_S", WAIT_TIMEOUT_S)

    def is_outage_known() -> bool:
        with contextlib.suppress(Unavailable):
            invoke(client, "get", "first")
        return bool(events(caplog))

    wait_until(is_outage_known, "the outage")
    client._keys.dispatcher.timeout = 3600  # a call that does not fail early now hangs
    for arguments in ("set", "k", "v"), ("get", "k"):
        with pytest.raises(Unavailable, match=cause):
            invoke(client, *arguments)
    assert len(attempts(frozen, "k")) == (2 if fault == "quorum" else 0)
    monkeypatch.setattr(call, "PROBE_WAIT_S", WAIT_TIMEOUT_S)
    frozen.status = 200
    frozen.body = b"v"
    thawed.set()
    assert invoke(client, "delete", "k")
    assert invoke(client, "get", "k") == b"v"
    assert events(caplog) == ["unavailable", "available"]


def test_write_waits_for_election_after_node_returns(
    frozen: Stub, thawed: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(Unavailable):
        (client := connect(frozen, timeout=0.4)).get("first")
    client._keys.dispatcher.timeout = WAIT_TIMEOUT_S
    for name in "PROBE_WAIT_S", "ELECTION_WAIT_S":
        monkeypatch.setattr(call, name, WAIT_TIMEOUT_S)

    def elect_at_third_attempt(target: str) -> None:
        frozen.status = 503 if len(attempts(frozen, "k")) < 3 else 200

    frozen.body = problem("unavailable")
    frozen.before_response = elect_at_third_attempt
    thawed.set()
    assert client.delete("k")


def test_timeout_of_one_request_is_not_an_outage(
    frozen: Stub, thawed: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises((OutcomeUnknown, Unavailable)):
        connect(frozen).command("PING", timeout=0.1)
    frozen.before_response = lambda target: "slow" in target and thawed.wait()
    with pytest.raises(Unavailable):
        connect(frozen, timeout=1.5).get("slow")
    assert not events(caplog)


def test_lock_is_released_during_outage(stub: StubFactory) -> None:
    node = stub(200, ETag='"1"', **{"Raftcache-Fencing-Token": "1"})
    with (client := connect(node, timeout=0.7)).lock("l", ttl=3600):
        node.status = 502
        with pytest.raises(Unavailable):
            client.get("k")
    assert any(each.method != "GET" and each.method != "PUT" for each in node.requests)


def test_unavailable_group_fails_early_while_others_work(
    stub: StubFactory,
    frozen: Stub,
    invoke: Invoke,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(call, "ELECTION_WAIT_S", 0)
    node = stub(503, problem("unavailable"), ETag='"1"')
    client = connect(node, frozen, timeout=0.6)
    wait_until(lambda: client.get_or_compute("first", lambda: "v") and events(caplog), "the outage")
    client._keys.dispatcher.timeout = 3600
    monkeypatch.setattr(call, "HEDGE_AFTER_S", 900)
    for _ in range(3):
        node.status = 200
        assert invoke(client, "set", "k-alive", "v") == 1
        node.status = 503
        assert invoke(client, "get_or_compute", "k-dead", lambda: "v") == b"v"
    assert len(attempts(node, "k-dead")) == 3
    assert not attempts(frozen, "k")
    assert events(caplog) == ["unavailable", "available", "keys"]


def test_new_watch_does_not_wait_for_quorum_during_outage(stub: StubFactory) -> None:
    client = connect(node := stub(503, problem("unavailable")))
    client._keys.dispatcher.begin_outage("no quorum")
    with pytest.raises(Unavailable):
        next(client.watch("k"))
    assert node.requests[0].target.endswith("timeout=25ms")


async def test_concurrent_slow_calls_share_probes(
    frozen: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call, "probe_node", probe := Mock(wraps=probe_node))
    client = connect(frozen, timeout=0.6).aio
    await asyncio.gather(*(client.get("k") for _ in range(20)), return_exceptions=True)
    assert probe.call_count < 20


def cancel_on_arrival(node: Stub, operation: Any, target: str = "/v1/") -> None:
    """Cancel ``operation`` once ``node`` has received a request for ``target``."""

    async def main() -> None:
        task = asyncio.ensure_future(operation)
        while not (task.done() or any(x.target.startswith(target) for x in node.requests)):
            await asyncio.sleep(0.001)
        assert task.cancel()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (lambda aio: aio.get("k"), "GET /v1/keys/k"),
        (lambda aio: aio.incr("a/b"), "GET /v1/keys/a%2Fb"),
        (lambda aio: aio.get_many(["k"]), "POST /v1/batch/get"),
        (lambda aio: aio.set_many({"k": "v"}), "GET /v1/keys/k"),
        (lambda aio: anext(aio.watch("k")), "GET /v1/keys/raftcache:follow-up"),
    ],
)
def test_canceled_call_fails_over_with_a_read(
    stub: StubFactory, frozen: Stub, operation: Any, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(frozen, other := stub(200, b'{"results": []}', ETag='"1"'))
    with monkeypatch.context() as patch:
        patch.setattr(call, "HEDGE_AFTER_S", WAIT_TIMEOUT_S)
        patch.setattr(BackgroundDriver, "spawn", spawn := Mock())
        cancel_on_arrival(frozen, operation(client.aio))
    run(*spawn.call_args.args)
    assert {f"{x.method} {x.target.partition('?')[0]}" for x in other.requests} == {expected}
    assert client._keys.dispatcher.nodes[0].url == other.url


def test_canceled_call_reveals_outage(frozen: Stub, caplog: pytest.LogCaptureFixture) -> None:
    cancel_on_arrival(frozen, connect(frozen, timeout=1).aio.get_or_compute("k", bytes))
    wait_until(lambda: f"cluster unavailable: {frozen.url}" in caplog.text, "the outage")


def test_canceled_discovery_is_completed(frozen: Stub, thawed: threading.Event) -> None:
    frozen.body = b'{"cluster_id": "c", "members": [{"url": "http://other", "self": false}]}'
    frozen.before_response = lambda target: target == "/v1/cluster" and thawed.wait()
    cancel_on_arrival(frozen, (client := Client(frozen.url)).aio.delete("k"), "/v1/cluster")
    thawed.set()
    wait_until(lambda: len(client._keys.dispatcher.nodes) == 2, "the discovery")


def test_interruptions_of_direct_attempts_share_one_new_connection(
    frozen: Stub, thawed: threading.Event, invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(frozen)
    idle = Mock(Connection)
    client._keys.dispatcher.process().idle[frozen.url] = pool = [idle]
    interrupted = Mock(node=Mock(head=b""), **{"send_some.side_effect": TimeLimitError})
    client._keys.dispatcher.is_healthy = True
    monkeypatch.setattr(client._keys.dispatcher, "take_ready", lambda *_: interrupted)
    monkeypatch.setattr(call, "HEDGE_AFTER_S", WAIT_TIMEOUT_S)
    for _ in range(5):
        with pytest.raises(TimeLimitError):
            invoke(client, "set", "k", "v")
    thawed.set()
    wait_until(lambda: not client._keys.dispatcher.process().follow_up_until, "the follow-up")
    assert [each.method for each in frozen.requests] == ["GET"]
    assert pool == [idle]


def test_late_lock_acquisition_retries_its_renewal(
    stub: StubFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stub(200, ETag='"1"', **{"Raftcache-Fencing-Token": "1"})
    renew = AsyncMock(side_effect=[Unavailable(""), OutcomeUnknown(""), None])
    monkeypatch.setattr(locks, "RENEWALS_PER_TTL", float("inf"))
    monkeypatch.setattr(locks, "_renew", renew)
    with connect(node).lock("l"):
        assert renew.call_count >= 3
    renew.side_effect = Unavailable("no quorum")
    with pytest.raises(Unavailable, match="no quorum"):
        connect(node).lock("l", timeout=0.1).acquire()
