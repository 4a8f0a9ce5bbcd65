"""``/v1/keys`` lists every key, page by page; ``/v1/flush`` deletes them."""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import quote

import pytest

from raftcache.cache.ops import Clear, Result, Set, Status
from raftcache.server.http import keyspace
from tests.support.http.fake_service import topology
from tests.support.http.server import Running


async def listed(http: Running, query: str = "") -> list[dict[str, Any]]:
    """All pages."""
    pages: list[dict[str, Any]] = []
    cursor = ""
    while cursor is not None:
        answer = await http.send("GET", f"/v1/keys?cursor={cursor}&{query}")
        assert answer.code == 200, answer.body
        pages.append(answer.json())
        cursor = pages[-1]["cursor"]
    return pages


def fill(http: Running, *keys: bytes) -> None:
    for key in keys:
        http.service.apply(Set(key, b""))


async def test_an_empty_cache_has_one_empty_page(http: Running) -> None:
    assert await listed(http) == [{"keys": [], "keys_base64": [], "cursor": None}]


@pytest.mark.parametrize("query", ["limit=7", "limit=7&prefix=key", "limit=1000"])
async def test_every_key_is_on_one_page_and_no_page_is_too_long(http: Running, query: str) -> None:
    keys = [f"key {number}" for number in range(300)]
    fill(http, *map(str.encode, keys))
    pages = [page["keys"] for page in await listed(http, query)]
    assert sorted(key for page in pages for key in page) == sorted(keys)
    assert max(map(len, pages)) <= int(query.split("&")[0].removeprefix("limit="))


async def test_keys_that_are_no_text_come_as_a_batch_takes_them(http: Running) -> None:
    fill(http, b"\xff\x00", "schlüssel".encode())
    (page,) = await listed(http)
    assert page["keys"] == ["schlüssel"]
    (binary,) = page["keys_base64"]
    assert base64.b64decode(binary) == b"\xff\x00"
    batch = b'[{"op":"delete","key_base64":"%b"}]' % binary.encode()
    answer = await http.send("POST", "/v1/batch", batch, content_type="application/json")
    assert [result["code"] for result in answer.json()["results"]] == [200]


@pytest.mark.parametrize("prefix", [b"a*", b"a?[b]\\", b"\xff", "ä +".encode(), b"%41&"])
async def test_a_prefix_means_its_bytes(http: Running, prefix: bytes) -> None:
    fill(http, b"axb", b"a", b"abc", prefix, prefix + b"\xfe", b"x" + prefix)
    (page,) = await listed(http, "prefix=" + quote(prefix, safe=""))
    found = {base64.b64decode(key) for key in page["keys_base64"]}
    assert found | {key.encode() for key in page["keys"]} == {prefix, prefix + b"\xfe"}


async def test_keys_of_redis_databases_other_than_0_are_not_listed(http: Running) -> None:
    fill(http, b"own", *(b"\0db1:%d" % number for number in range(300)))
    pages = await listed(http, "limit=5")
    assert [page["keys"] for page in pages] == [["own"]]


async def test_a_rare_prefix_takes_several_requests_and_not_a_long_one(
    http: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyspace, "STEP", 10)
    monkeypatch.setattr(keyspace, "MAX_COMPARED", 30)
    fill(http, b"rare", *(b"%d" % number for number in range(100)))
    pages = await listed(http, "prefix=rare")
    assert [key for page in pages for key in page["keys"]] == ["rare"]
    assert len(pages) == 4


@pytest.mark.parametrize(
    "query",
    ["limit=0", "limit=1001", "cursor=x", "cursor=-1", "prefix=" + 256 * "p", "match=a*"],
)
async def test_what_is_out_of_bounds_is_refused(http: Running, query: str) -> None:
    assert (await http.send("GET", f"/v1/keys?{query}")).problem == "bad-request"


async def test_a_group_without_a_leader_lists_nothing(http: Running) -> None:
    http.service.fail_with = Status.UNAVAILABLE
    assert (await http.send("GET", "/v1/keys")).problem == "unavailable"


async def test_a_flush_deletes_all_keys(http: Running) -> None:
    fill(http, b"a", b"b")
    assert (await http.send("POST", "/v1/flush")).code == 204
    assert await listed(http) == [{"keys": [], "keys_base64": [], "cursor": None}]


async def test_a_flush_that_only_some_groups_have_done_says_so(
    http: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(
        ops: Sequence[Clear], deadline: float, finish: Callable[..., None], *, group: int, **_: None
    ) -> None:
        finish([Result(Status.UNAVAILABLE if group == 1 else Status.OK)])

    monkeypatch.setattr(http.service, "topology", topology(groups=3))
    monkeypatch.setattr(http.service, "submit", submit)
    answer = await http.send("POST", "/v1/flush")
    assert answer.problem == "outcome-unknown"
    assert answer.json()["detail"].startswith("1 of 3 groups may still have their keys")
