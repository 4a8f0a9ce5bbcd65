"""Tests of the client's dated writes, on a node whose groups retain only two records."""

import asyncio
import json
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from typing import Any

import pytest

from raftcache import AsyncClient, Client, OutcomeUnknown
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.pool import ProcessState
from raftcache.client.transport.connection import Connection, Response
from raftcache.client.transport.drivers import System
from raftcache.testing.cluster import Cluster
from tests.support.cli.stub import StubFactory

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with Cluster(1, groups=2, memory=True, max_idempotency_keys=2) as cluster:
        yield cluster.node(1).http_url


def post(
    url: str, path: str, headers: dict[str, str], body: object = None
) -> tuple[int, str | None, bytes]:
    """Return the status, ``Retry-After`` and body of the response."""
    connection = HTTPConnection(url.removeprefix("http://"))
    try:
        connection.request("POST", path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        return response.status, response.getheader("Retry-After"), response.read()
    finally:
        connection.close()


@pytest.fixture(params=[-36_000, 36_000])
def key(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make the client's wall clock wrong by 10 hours, and return an unused key."""
    monkeypatch.setattr(System, "time", lambda _: time.time() + request.param)
    return str(request.node.name)


def lose_next_result(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the connection instead of returning the next response to a write."""
    receive = Connection.receive

    async def lose(*args: Any, **kwargs: Any) -> Response:
        response = await receive(*args, **kwargs)
        if b"raftcache-time" in response.headers:
            return response
        monkeypatch.setattr(Connection, "receive", receive)
        raise ConnectionResetError

    monkeypatch.setattr(Connection, "receive", lose)


@pytest.mark.parametrize("discover", [False, True])
def test_first_write_survives_lost_response_despite_wrong_clock(
    url: str, key: str, discover: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_next_result(monkeypatch)
    assert Client(url, discover=discover).incr(key) == 1
    lose_next_result(monkeypatch)
    assert asyncio.run(AsyncClient(url, discover=discover).incr(key)) == 2


def test_time_is_requested_again_after_suspension(
    stub: StubFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client((node := stub(200, ETag='"1"')).url, discover=False)
    client.set("k", "v")
    later = int(time.time()) + 36_000
    monkeypatch.setattr(System, "time", lambda _: later)
    monkeypatch.setattr(time, "time_ns", lambda: later * 10**9)
    client.set("k", "v")
    assert int(node.requests[1].headers["Idempotency-Time"]) / 1e6 > later - 1


def test_batch_that_displaces_its_own_records_is_completed(url: str, key: str) -> None:
    values = {f"{key}{number}": b"v" for number in range(30)}
    Client(url).set_many(values)
    assert Client(url).delete_many(values) == 30


def test_cross_group_batch_reports_an_acceptable_date(url: str) -> None:
    body = {"atomic": True, "operations": [{"op": "incr", "key": name} for name in "abcdef"]}

    def send(time_us: int) -> dict[str, int]:
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": "k",
            "Idempotency-Time": str(time_us),
        }
        return dict(json.loads(post(url, "/v1/batch", headers, body)[2])["results"][0])

    time_us = 1
    for _ in range(10):  # the horizons of the groups differ
        time_us = send(time_us).get("time_us", time_us)
    assert send(time_us)["counter"] == 1


def test_key_with_a_future_date_is_not_reused() -> None:
    process = ProcessState()
    process.sessions.append((b"excursion", 2**60))
    key, date = Dispatcher("http://localhost:1", {}).take_session(process)
    assert key != b"excursion" and date < 2**60


def test_write_in_doubt_is_not_redated(stub: StubFactory) -> None:
    rejection = {
        "type": "urn:raftcache:problem:idempotency-time-rejected",
        "detail": "",
        "time_us": 2**60,
    }
    silent = stub(0)
    rejecting = stub(409, json.dumps(rejection).encode())
    with pytest.raises(OutcomeUnknown):
        Client([silent.url, rejecting.url], discover=False).incr("n")
    assert len({x.headers["Idempotency-Time"] for x in silent.requests + rejecting.requests}) == 1


def test_delayed_original_is_rejected_after_its_record_was_dropped(
    url: str, stub: StubFactory
) -> None:
    Client(url).set("late", "0")
    paused = stub(0)
    assert Client([paused.url, url], discover=False).incr("late") == 1
    Client(url).set_many({f"{{late}}{number}": "v" for number in range(5)})
    headers = {k: v for k, v in paused.requests[0].headers.items() if k.startswith("Idempotency")}
    assert post(url, "/v1/keys/late/incr", headers)[0] == 409
    assert Client(url).get("late") == b"1"


def test_full_plain_table_does_not_block_the_client(url: str) -> None:
    responses = [post(url, "/v1/keys/plain/incr", {"Idempotency-Key": x})[:2] for x in "abc"]
    assert responses[2] == (503, "1")
    assert Client(url).incr("plain") == 3
