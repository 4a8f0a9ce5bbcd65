"""Tests that clients classify errors as rejected, rejected for a full disk, or unknown."""

import json
from typing import Any

import pytest

from jepsen_like.clients.http_client import HttpClient, VersionCache
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected, StorageFull
from raftcache.cache.ops import Result, Status
from raftcache.compat.redis.server.replies import RedisError, checked, error
from raftcache.server.http.problems import http_status_of, problem_for_result
from tests.support.jepsen.stub_server import stub_server

PARTS = (("set", "k", ("1",)), ("get", "k", ()), ("incr", "n", (2,)), ("del", "k", ()))


def http_failure(status: Status) -> bytes:
    reply = problem_for_result(Result(status)).response()
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (
        reply.status,
        len(reply.body),
        reply.body,
    )


def resp_failure(status: Status) -> bytes:
    with pytest.raises(RedisError) as raised:
        checked(Result(status))
    return error(str(raised.value))


def http_batch(*results: dict[str, Any]) -> bytes:
    body = json.dumps({"results": results}).encode()
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


def failed(status: Status) -> dict[str, Any]:
    return {"status": status.name.lower(), "code": http_status_of(status)}


async def outcome(client: Client, op: str, args: tuple[Any, ...] = ()) -> Any:
    """Invoke an operation and return its result, or the type of the exception it raised."""
    try:
        return await client.invoke(op, "k", args, 5.0)
    except (Rejected, OutcomeUnknown) as failure:
        return type(failure)
    finally:
        await client.close()


FAILURES = [
    (Status.STORAGE_FULL, StorageFull),
    (Status.UNAVAILABLE, Rejected),
    (Status.UNKNOWN, OutcomeUnknown),
]


@pytest.mark.parametrize(("status", "expected"), FAILURES)
async def test_clients_distinguish_storage_full_from_other_errors(
    status: Status, expected: type
) -> None:
    async with stub_server(lambda _: http_failure(status)) as address:
        assert await outcome(HttpClient(address, VersionCache()), "set", ("1",)) is expected
        assert await outcome(HttpClient(address, VersionCache()), "batch", PARTS) is expected
    async with stub_server(lambda _: resp_failure(status)) as address:
        assert await outcome(RespClient(address, ifeq=True), "set", ("1",)) is expected


async def test_resp_pipeline_parts_have_individual_outcomes() -> None:
    full = resp_failure(Status.STORAGE_FULL)
    unknown = resp_failure(Status.UNKNOWN)
    async with stub_server(lambda _: full + b"$1\r\n7\r\n" + unknown + b":1\r\n") as address:
        results = await outcome(RespClient(address, ifeq=True), "batch", PARTS)
    assert isinstance(results[0], StorageFull) and isinstance(results[2], OutcomeUnknown)
    assert results[1::2] == ["7", True]


async def test_http_batch_parts_have_individual_outcomes() -> None:
    response = http_batch(
        failed(Status.STORAGE_FULL),
        {"status": "ok", "code": 200, "value": "7", "version": 3},
        failed(Status.UNKNOWN),
        failed(Status.NOT_FOUND),
    )
    async with stub_server(lambda _: response) as address:
        results = await outcome(HttpClient(address, VersionCache()), "batch", PARTS)
    assert isinstance(results[0], StorageFull) and isinstance(results[2], OutcomeUnknown)
    assert results[1::2] == ["7", False]


async def test_transaction_with_unknown_part_is_unknown() -> None:
    response = http_batch(failed(Status.ABORTED), failed(Status.UNKNOWN))
    async with stub_server(lambda _: response) as address:
        parts = (("get", "{k}a"), ("set", "{k}a", "1"))
        assert await outcome(HttpClient(address, VersionCache()), "txn", parts) is OutcomeUnknown


async def test_cas_reuses_version_returned_by_batch() -> None:
    received: list[bytes] = []

    def respond(request: bytes) -> bytes:
        received.append(request)
        if b"/v1/batch" in request:
            return http_batch({"status": "created", "code": 201, "version": 42})
        return b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"

    async with stub_server(respond) as address:
        client = HttpClient(address, VersionCache())
        assert await client.invoke("batch", "", PARTS[:1], 5.0) == [True]
        assert await outcome(client, "cas", ("1", "2")) is True
    assert len(received) == 2 and b'If-Match: "42"' in received[1]


async def test_readonly_connection_is_used_only_for_stale_reads() -> None:
    received: list[list[bytes]] = []

    def respond(request: bytes) -> bytes:
        names = [x for x in request.split(b"\r\n") if x in (b"GET", b"READONLY")]
        received.append(names)
        return b"".join(b"$1\r\n7\r\n" if name == b"GET" else b"+OK\r\n" for name in names)

    async with stub_server(respond) as address:
        client = RespClient(address, ifeq=True)
        for op in ("stale", "get", "stale"):
            assert await client.invoke(op, "k", (100,) if op == "stale" else (), 5.0) == "7"
        await client.close()
        assert await client.invoke("stale", "k", (100,), 5.0) == "7"
        await client.close()
    assert received == [[b"READONLY", b"GET"], [b"GET"], [b"GET"], [b"READONLY", b"GET"]]
