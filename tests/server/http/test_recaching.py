"""Tests for ``GET ?recache=``, which designates one client to recompute a missing or expiring
value.
"""

import json

from raftcache.cache.ops import TakeRefreshLease
from tests.support.http.server import SMALL, RunningServer


async def recache_status(
    http: RunningServer, query: str = "?recache=10s", **headers: str
) -> tuple[int, str]:
    response = await http.send("GET", f"/v1/keys/k{query}", **headers)
    return response.code, response.headers.get("raftcache-recache", "")


async def test_recache_grants_missing_key_to_one_client(http: RunningServer) -> None:
    assert [await recache_status(http) for _ in range(3)] == [
        (404, "granted"),
        (404, "pending"),
        (404, "pending"),
    ]
    assert await recache_status(http, "") == (404, "")


async def test_recache_grants_expiring_key_to_one_client(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await recache_status(http) == (200, "")
    assert [await recache_status(http, "?recache=2m") for _ in range(2)] == [
        (200, "granted"),
        (200, "pending"),
    ]
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"new")
    assert await recache_status(http, "?recache=2m") == (200, "granted"), (
        "each version has its own lease"
    )


async def test_recache_header_is_sent_with_failed_precondition(http: RunningServer) -> None:
    """The client holds the lease, so other clients wait for it."""
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await recache_status(http, "?recache=2m", If_Match='"99"') == (412, "granted")
    assert await recache_status(http, "?recache=2m") == (200, "pending")


async def test_recache_lease_may_not_be_stored(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    response = await http.send("GET", "/v1/keys/k?recache=2m")
    assert (response.code, response.headers["cache-control"]) == (200, "no-store")


async def test_recache_ignores_key_without_ttl(http: RunningServer) -> None:
    etag = (await http.send("PUT", "/v1/keys/k", b"old")).headers["etag"]
    assert await recache_status(http) == (200, "")
    assert await recache_status(http, If_None_Match=etag) == (304, "")


async def test_recache_requires_positive_duration(http: RunningServer) -> None:
    assert (await recache_status(http, "?recache=0"))[0] == 400


async def test_recache_lease_on_missing_key_ends_when_key_is_written(http: RunningServer) -> None:
    assert await recache_status(http) == (404, "granted")
    await http.send("PUT", "/v1/keys/k", b"made")
    await http.send("DELETE", "/v1/keys/k")
    assert [await recache_status(http) for _ in range(2)] == [(404, "granted"), (404, "pending")]


async def test_recache_lease_on_missing_key_ends_on_delete(http: RunningServer) -> None:
    """Deleting a missing key signals that the source data has changed since the lease was
    granted.
    """
    assert await recache_status(http) == (404, "granted")
    assert (await http.send("DELETE", "/v1/keys/k")).code == 404
    assert [await recache_status(http) for _ in range(2)] == [(404, "granted"), (404, "pending")]


async def test_recache_lease_on_existing_key_ends_on_delete(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await recache_status(http, "?recache=2m") == (200, "granted")
    await http.send("DELETE", "/v1/keys/k")
    assert await recache_status(http) == (404, "granted")


async def test_recache_leases_are_not_listed_as_keys(http: RunningServer) -> None:
    await recache_status(http)
    assert json.loads((await http.send("GET", "/v1/keys")).body)["keys"] == []


async def test_recache_token_is_rejected_after_invalidation(http: RunningServer) -> None:
    async def take_token() -> str | None:
        response = await http.send("GET", "/v1/keys/k?recache=10s")
        return response.headers.get("raftcache-recache-token")

    outdated = await take_token()
    assert await take_token() is None
    await http.send("DELETE", "/v1/keys/k")
    current = await take_token()
    rejected = await http.send("PUT", f"/v1/keys/k?recache_token={outdated}", b"outdated")
    assert (rejected.code, b"refresh lease" in rejected.body) == (412, True)
    assert (await http.send("PUT", f"/v1/keys/k?recache_token={current}", b"new")).code == 201
    assert http.observed.recaches == {"granted": 2, "pending": 1, "rejected": 1, "stored": 1}


async def test_recache_lease_is_limited_to_max_wait(http: RunningServer) -> None:
    assert await recache_status(http, "?recache=3650d") == (404, "granted")
    assert http.service.writes[0][0] == TakeRefreshLease(b"k", 0, int(SMALL.max_wait * 1000))


async def test_release_ends_only_lease_with_its_token(http: RunningServer) -> None:
    granted = await http.send("GET", "/v1/keys/k?recache=10s")
    token = int(granted.headers["raftcache-recache-token"])
    for expected in ("granted", "pending"):
        assert (await http.send("POST", f"/v1/keys/k/release?recache_token={token}")).code == 204
        assert await recache_status(http) == (404, expected)
    assert (await http.send("POST", "/v1/keys/k/release")).code == 400
    assert (await http.send("PUT", f"/v1/keys/k?recache_token={token}", b"late")).code == 412
    assert await recache_status(http) == (404, "pending")


async def test_lease_is_repeated_and_released_only_for_its_owner(http: RunningServer) -> None:
    async def token_for(owner: int) -> str | None:
        response = await http.send("GET", f"/v1/keys/k?recache=10s&recache_owner={owner}")
        return response.headers.get("raftcache-recache-token")

    assert (first := await token_for(1))
    await http.send("POST", "/v1/keys/k/release?recache_token=0&recache_owner=2")
    assert (await token_for(2), await token_for(1)) == (None, first)
    await http.send("DELETE", "/v1/keys/k")
    assert await token_for(1) not in (None, first)
    await http.send("POST", "/v1/keys/k/release?recache_token=0&recache_owner=1")
    assert await token_for(2)
    assert (await http.send("GET", "/v1/keys/k?recache_owner=2")).code == 400
