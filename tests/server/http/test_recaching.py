"""``GET ?recache=``: one client is told to make a value that is missing or about to expire."""

from __future__ import annotations

import json

from tests.support.http.server import Running


async def told(http: Running, query: str = "?recache=10s", **headers: str) -> tuple[int, str]:
    answer = await http.send("GET", f"/v1/keys/k{query}", **headers)
    return answer.code, answer.headers.get("raftcache-recache", "")


async def test_one_client_makes_a_missing_value(http: Running) -> None:
    assert [await told(http) for _ in range(3)] == [
        (404, "you"),
        (404, "another"),
        (404, "another"),
    ]
    assert await told(http, "") == (404, "")


async def test_one_client_replaces_a_value_before_it_expires(http: Running) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await told(http) == (200, "")
    assert [await told(http, "?recache=2m") for _ in range(2)] == [(200, "you"), (200, "another")]
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"new")
    assert await told(http, "?recache=2m") == (200, "you"), "the new version has a turn of its own"


async def test_a_client_whose_condition_does_not_hold_is_told_too(http: Running) -> None:
    """It has the lease, so that others wait for it."""
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await told(http, "?recache=2m", If_Match='"99"') == (412, "you")
    assert await told(http, "?recache=2m") == (200, "another")


async def test_a_value_that_never_expires_is_not_made_anew(http: Running) -> None:
    etag = (await http.send("PUT", "/v1/keys/k", b"old")).headers["etag"]
    assert await told(http) == (200, "")
    assert await told(http, If_None_Match=etag) == (304, "")


async def test_it_takes_a_positive_time(http: Running) -> None:
    assert (await told(http, "?recache=0"))[0] == 400


async def test_a_turn_ends_with_the_absence_that_it_was_for(http: Running) -> None:
    assert await told(http) == (404, "you")
    await http.send("PUT", "/v1/keys/k", b"made")
    await http.send("DELETE", "/v1/keys/k")
    assert [await told(http) for _ in range(2)] == [(404, "you"), (404, "another")]


async def test_a_turn_ends_when_what_is_made_is_outdated(http: Running) -> None:
    """Who deletes a missing key says that the data have changed since somebody has read them."""
    assert await told(http) == (404, "you")
    assert (await http.send("DELETE", "/v1/keys/k")).code == 404
    assert [await told(http) for _ in range(2)] == [(404, "you"), (404, "another")]


async def test_a_turn_to_replace_a_value_ends_when_it_is_deleted(http: Running) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=60s", b"old")
    assert await told(http, "?recache=2m") == (200, "you")
    await http.send("DELETE", "/v1/keys/k")
    assert await told(http) == (404, "you")


async def test_turns_are_no_keys(http: Running) -> None:
    await told(http)
    assert json.loads((await http.send("GET", "/v1/keys")).body)["keys"] == []
