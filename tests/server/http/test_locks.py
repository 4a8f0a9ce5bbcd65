"""Tests for fencing tokens, ``check`` operations and increments with a TTL."""

import json
from typing import Any

import pytest

from tests.support.http.server import RunningServer
from tests.support.http.wire import RawResponse

LOCK = "/v1/keys/lock:a"
TOKEN = "raftcache-fencing-token"


async def acquire(http: RunningServer) -> int:
    response = await http.send("PUT", f"{LOCK}?ttl=30s", b"1", If_None_Match="*")
    assert response.code == 201
    return int(response.headers[TOKEN])


async def batch(http: RunningServer, *operations: Any, atomic: bool = True) -> RawResponse:
    body = json.dumps({"operations": operations, "atomic": atomic}).encode()
    return await http.send("POST", "/v1/batch", body, Content_Type="application/json")


async def results_of(http: RunningServer, *operations: Any) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = json.loads((await batch(http, *operations)).body)["results"]
    return results


async def test_lock_is_released_with_original_token_after_renewals(http: RunningServer) -> None:
    token = await acquire(http)
    responses = [
        await http.send("POST", f"{LOCK}/expire?ttl=30s&fencing_token={token}"),
        await http.send("PUT", f"{LOCK}?ttl=30s&fencing_token={token}", b"progress"),
        await http.send("POST", f"{LOCK}/expire?ttl=30s"),
    ]
    assert len({token, *(each.version for each in responses)}) == 4
    responses.append(await http.send("GET", LOCK))
    assert {each.headers[TOKEN] for each in responses} == {str(token)}
    assert (await http.send("DELETE", f"{LOCK}?fencing_token={token}")).code == 204
    assert await acquire(http) > token


async def test_release_with_etag_from_before_renewal_names_fencing_token(
    http: RunningServer,
) -> None:
    etag = f'"{await acquire(http)}"'
    assert (await http.send("POST", f"{LOCK}/expire?ttl=30s", If_Match=etag)).code == 200
    rejected = await http.send("DELETE", LOCK, If_Match=etag)
    assert (rejected.code, b"fencing_token" in rejected.body) == (412, True)


@pytest.mark.parametrize(
    ("method", "suffix", "code_if_missing"),
    [("PUT", "?", 412), ("DELETE", "?", 404), ("POST", "/expire?ttl=1s&", 404)],
)
async def test_lost_lock_cannot_be_modified(
    http: RunningServer, method: str, suffix: str, code_if_missing: int
) -> None:
    target = f"{LOCK}{suffix}fencing_token={await acquire(http)}"
    await http.send("DELETE", LOCK)
    assert (await http.send(method, target)).code == code_if_missing
    token = await acquire(http)
    rejected = await http.send(method, target)
    assert (rejected.code, b"fencing token" in rejected.body) == (412, True)
    assert (await http.send("GET", LOCK)).version == token


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        ("fencing_token=0", {}),
        ("fencing_token=", {}),
        ("fencing_token=null", {}),
        ("recache_token=null", {}),
        (f"fencing_token={2**63}", {}),
        ("fencing_token=1&recache_token=1", {}),
        ("fencing_token=1", {"If_Match": "*"}),
        ("recache_token=1", {"If_None_Match": "*"}),
    ],
)
async def test_invalid_token_condition_is_rejected(
    http: RunningServer, query: str, headers: dict[str, str]
) -> None:
    assert (await http.send("PUT", f"{LOCK}?{query}", b"1", **headers)).code == 400
    assert (await http.send("GET", LOCK)).code == 404


async def test_check_allows_writes_only_while_lock_is_held(http: RunningServer) -> None:
    token = await acquire(http)
    held = {"key": "lock:a", "if_fencing_token": token}
    (renewed,) = await results_of(http, {"op": "expire", "ttl": "1m", **held})
    assert renewed["fencing_token"] == token < renewed["version"]
    guarded = {"op": "incr", "key": "data"}, {"op": "check", **held}
    assert [each["code"] for each in await results_of(http, *guarded)] == [201, 200]
    assert (await http.send("GET", LOCK)).version == renewed["version"]
    await http.send("PUT", LOCK, b"next holder")
    assert [each["code"] for each in await results_of(http, *guarded)] == [424, 412]
    assert (await http.send("GET", "/v1/keys/data")).body == b"1"


@pytest.mark.parametrize(
    ("operation", "atomic"),
    [
        ({"op": "check", "if_absent": True}, False),
        ({"op": "check"}, True),
        ({"op": "check", "if_version": 1, "if_fencing_token": 1}, True),
        ({"op": "incr", "ttl": "0"}, True),
    ],
)
async def test_batch_with_invalid_check_or_incr_applies_nothing(
    http: RunningServer, operation: dict[str, Any], atomic: bool
) -> None:
    write = {"op": "incr", "key": "data"}
    assert (await batch(http, write, {"key": "k", **operation}, atomic=atomic)).code == 400
    assert (await http.send("GET", "/v1/keys/data")).code == 404


async def test_incr_reports_ttl_that_it_sets_on_creation(http: RunningServer) -> None:
    first = await http.send("POST", "/v1/keys/rate/incr?ttl=60s")
    assert json.loads(first.body) == {"value": 1, "version": first.version, "ttl_ms": 60_000}
    second = await http.send("POST", "/v1/keys/rate/incr?ttl=1h")
    assert json.loads(second.body)["ttl_ms"] <= 60_000
    (created,) = await results_of(http, {"op": "incr", "key": "other", "ttl": "1h"})
    assert created["ttl_ms"] == 3_600_000
    assert (await http.send("POST", "/v1/keys/rate/incr?ttl=0")).code == 400
