"""Tests for listing keys with ``/v1/keys`` and deleting them by prefix or with ``/v1/flush``."""

import base64
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from raftcache.cache.keyspace.ring import Arc, owner_of
from raftcache.cache.ops import Clear, Delete, DeleteMany, Get, Op, Result, Set, Status
from raftcache.cluster import prefix_deletion
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from raftcache.server.http.api import keyspace
from tests.support.http.fake_service import topology
from tests.support.http.server import SMALL, RunningServer


async def list_pages(http: RunningServer, query: str = "") -> list[dict[str, Any]]:
    """Return all pages of a listing."""
    pages: list[dict[str, Any]] = []
    cursor = ""
    while cursor is not None:
        response = await http.send("GET", f"/v1/keys?cursor={cursor}&{query}")
        assert response.code == 200, response.body
        pages.append(response.json())
        cursor = pages[-1]["cursor"]
    return pages


def fill(http: RunningServer, *keys: bytes) -> None:
    for key in keys:
        http.service.apply(Set(key, b""))


async def test_list_of_empty_cache_has_one_empty_page(http: RunningServer) -> None:
    assert await list_pages(http) == [{"keys": [], "keys_base64": [], "cursor": None}]


@pytest.mark.parametrize("query", ["limit=7", "limit=7&prefix=key", "limit=1000"])
async def test_list_returns_full_pages_in_key_order(http: RunningServer, query: str) -> None:
    keys = [f"key {number}" for number in range(300)]
    fill(http, *map(str.encode, keys))
    pages = [page["keys"] for page in await list_pages(http, query)]
    assert [key for page in pages for key in page] == sorted(keys)
    assert {*map(len, pages[:-1])} <= {7}


async def test_list_returns_binary_keys_as_base64(http: RunningServer) -> None:
    fill(http, b"\xff\x00", "schlüssel".encode())
    (page,) = await list_pages(http)
    assert page["keys"] == ["schlüssel"]
    (binary,) = page["keys_base64"]
    assert base64.b64decode(binary) == b"\xff\x00"
    batch = b'[{"op":"delete","key_base64":"%b"}]' % binary.encode()
    response = await http.send("POST", "/v1/batch", batch, content_type="application/json")
    assert [result["code"] for result in response.json()["results"]] == [200]


@pytest.mark.parametrize("prefix", [b"a*", b"a?[b]\\", b"\xff", "ä +".encode(), b"%41&"])
async def test_list_prefix_is_literal(http: RunningServer, prefix: bytes) -> None:
    fill(http, b"axb", b"a", b"abc", prefix, prefix + b"\xfe", b"x" + prefix)
    (page,) = await list_pages(http, "prefix=" + quote(prefix, safe=""))
    found = {base64.b64decode(key) for key in page["keys_base64"]}
    assert found | {key.encode() for key in page["keys"]} == {prefix, prefix + b"\xfe"}


async def test_prefix_is_decoded_like_a_form_field(http: RunningServer) -> None:
    fill(http, b"a b", b"a+b")
    (page,) = await list_pages(http, "prefix=a+b")
    assert page["keys"] == ["a b"]
    assert (await http.send("DELETE", "/v1/keys?prefix=a+b")).json() == {"deleted": 1}
    (page,) = await list_pages(http, "prefix=a%2Bb")
    assert page["keys"] == ["a+b"]


async def test_list_omits_other_databases(http: RunningServer) -> None:
    fill(http, b"own", *(b"\0db1:%d" % number for number in range(300)))
    pages = await list_pages(http, "limit=5")
    assert [page["keys"] for page in pages] == [["own"]]
    assert (await http.send("GET", "/v1/keys?prefix=%00db1:")).problem == "bad-request"


@pytest.mark.parametrize(
    "query",
    [
        "limit=0",
        "limit=1001",
        "cursor=x",
        "cursor=-1",
        "cursor=null",
        "cursor=None",
        "prefix=" + 256 * "p",
        "match=a*",
    ],
)
async def test_list_with_invalid_parameter_is_rejected(http: RunningServer, query: str) -> None:
    assert (await http.send("GET", f"/v1/keys?{query}")).problem == "bad-request"


async def test_list_without_leader_is_unavailable(http: RunningServer) -> None:
    http.service.fail_with = Status.UNAVAILABLE
    assert (await http.send("GET", "/v1/keys")).problem == "unavailable"


async def test_list_with_values_returns_versions_ttls_and_binary_data(http: RunningServer) -> None:
    apply = http.service.apply
    text = apply(Set(b"p:text", "é".encode(), ttl_ms=5000, flags=3)).version
    binary = apply(Set(b"p:\xff", b"\xfe")).version
    empty = apply(Set(b"p:empty", b"")).version
    apply(operation_for(COMMANDS_BY_NAME["sadd"], [b"p:set", b"member"]))
    fill(http, b"other")
    (page,) = await list_pages(http, "prefix=p:&values=true")
    for entry in page["entries"]:
        assert "status" in entry or entry.pop("fencing_token") == entry["version"]
    assert sorted(page["entries"], key=lambda entry: entry["version"]) == [
        {"key": "p:text", "version": text, "value": "é", "ttl_ms": 5000, "flags": 3},
        {"key_base64": "cDr/", "version": binary, "value_base64": "/g=="},
        {"key": "p:empty", "version": empty, "value": ""},
        {"key": "p:set", "version": empty + 1, "status": "wrong_type"},
    ]


async def test_list_with_metadata_returns_types_sizes_and_ttls(http: RunningServer) -> None:
    apply = http.service.apply
    table = http.service.machine.cache.table
    apply(Set(b"large", bytes(SMALL.max_response_bytes + 1), ttl_ms=5000, flags=3))
    large = table.used
    apply(operation_for(COMMANDS_BY_NAME["sadd"], [b"\xff", b"member"]))
    (page,) = await list_pages(http, "metadata=true")
    assert all(entry.pop("version") for entry in page["entries"])
    assert page["entries"] == [
        {"key": "large", "type": "string", "memory_bytes": large, "ttl_ms": 5000},
        {"key_base64": "/w==", "type": "set", "memory_bytes": table.used - large},
    ]


async def test_list_with_values_bounds_bytes_per_page(http: RunningServer) -> None:
    limit = SMALL.max_response_bytes
    sizes = {f"k{number}": limit // 3 for number in range(7)} | {"large": limit + 1}
    for key, size in sizes.items():
        http.service.apply(Set(key.encode(), b"v" * size))
    pages = [page["entries"] for page in await list_pages(http, "values=true")]
    listed = [(entry["key"], len(entry["value"])) for page in pages for entry in page]
    assert sorted(listed) == sorted(sizes.items())
    assert all(len(page) == 1 or sum(len(x["value"]) for x in page) <= limit for page in pages)


async def test_list_with_values_omits_key_deleted_after_scan(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(http, b"kept", b"gone")
    batch = http.service.batch

    def delete_first(context: RequestContext, ops: Sequence[Get], **_: object) -> object:
        http.service.apply(Delete(b"gone"))
        return batch(context, ops)

    monkeypatch.setattr(http.service, "batch", delete_first)
    (page,) = await list_pages(http, "values=true&limit=1")
    assert page["keys"] == [entry["key"] for entry in page["entries"]] == ["kept"]


@pytest.mark.parametrize("prefix", [b"a*", b"a?[b]\\", b"\xff", b"\0", b"a +"])
async def test_prefix_deletion_treats_prefix_literally(http: RunningServer, prefix: bytes) -> None:
    others = (b"axb", b"a", b"x" + prefix, b"\0db1:" + prefix)
    fill(http, *others, prefix, prefix + b"\xfe")
    for expected in (2, 0):
        response = await http.send("DELETE", "/v1/keys?prefix=" + quote(prefix, safe=""))
        assert (response.code, response.json()) == (200, {"deleted": expected})
    assert all(http.service.stored(key) == b"" for key in others)


@pytest.mark.parametrize(
    ("query", "headers"),
    [
        *((x, {}) for x in ("", "prefix=", "prefix=%00db1:", "prefix=a&limit=1")),
        *((x, {}) for x in ("prefix=a&prefix=b", "prefix=" + 256 * "a")),
        *(("prefix=a", {x: "*"}) for x in ("If_Match", "If_None_Match", "Idempotency_Key")),
    ],
)
async def test_prefix_deletion_rejects_unsupported_request(
    http: RunningServer, query: str, headers: dict[str, str]
) -> None:
    response = await http.send("DELETE", f"/v1/keys?{query}", None, **headers)
    assert (response.problem, http.service.writes) == ("bad-request", [])


@pytest.mark.parametrize("target", ["/v1/keys/", "/v1/keys/?prefix=a", "/v1/keys/a?prefix=a"])
async def test_deletion_of_one_key_never_deletes_by_prefix(
    http: RunningServer, target: str
) -> None:
    response = await http.send("DELETE", target)
    assert (response.problem, http.service.writes) == ("bad-request", [])


async def test_prefix_deletion_is_superseded_by_a_later_attempt(http: RunningServer) -> None:
    async def delete(attempt):
        fill(http, b"a1")
        return await http.send("DELETE", "/v1/keys?prefix=a", Deletion_Attempt=attempt)

    topology = http.service.topology
    topology.member_list = replace(topology.member_list, cluster_version=CLUSTER_VERSION)
    assert (await delete("name/1")).json() == {"deleted": 1}
    assert (await delete("name/0")).problem == "outcome-unknown"
    assert (await http.send("GET", "/v1/keys/a1")).code == 200
    assert (await delete("name")).problem == "bad-request"


async def test_prefix_deletion_reports_partial_progress(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_deletion, "MAX_CHUNK_KEYS", 2)
    fill(http, b"a1", b"a2", b"a3")
    apply = http.service.apply

    def fail_after_first_chunk(op: Op) -> Result:
        if isinstance(op, DeleteMany):
            http.service.fail_with = Status.UNAVAILABLE
        return apply(op)

    monkeypatch.setattr(http.service, "apply", fail_after_first_chunk)
    response = await http.send("DELETE", "/v1/keys?prefix=a")
    assert (response.problem, response.json()["deleted"]) == ("outcome-unknown", 2)
    assert (await http.send("DELETE", "/v1/keys?prefix=a")).problem == "unavailable"


async def test_long_prefix_deletion_responds_at_shutdown(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(http, b"a1")
    submit = http.service.submit

    def begin_shutdown(context: Any, *args: Any, **options: Any) -> None:
        context.caller.server.draining = True
        submit(context, *args, **options)

    monkeypatch.setattr(keyspace, "SHORT_DELETION_S", -1)
    monkeypatch.setattr(http.service, "submit", begin_shutdown)
    response = await http.send("DELETE", "/v1/keys?prefix=a")
    assert (response.problem, response.json()["deleted"]) == ("outcome-unknown", 0)


async def test_flush_deletes_locks_only_on_request(http: RunningServer) -> None:
    fill(http, b"a", b"lock:a", b"locks")
    assert (await http.send("POST", "/v1/flush")).code == 204
    assert [page["keys"] for page in await list_pages(http)] == [["lock:a"]]
    assert (await http.send("POST", "/v1/flush?locks=true")).code == 204
    assert await list_pages(http) == [{"keys": [], "keys_base64": [], "cursor": None}]


async def test_flush_of_only_some_groups_is_outcome_unknown(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(
        context: RequestContext,
        ops: Sequence[Clear],
        finish: Callable[..., None],
        *,
        arc: Arc,
        **_: None,
    ) -> None:
        finish([Result(Status.UNAVAILABLE if owner_of(arc) == 1 else Status.OK)])

    monkeypatch.setattr(http.service, "topology", topology(groups=3))
    monkeypatch.setattr(http.service, "submit", submit)
    response = await http.send("POST", "/v1/flush")
    assert response.problem == "outcome-unknown"
    assert response.json()["detail"].startswith("1 of 3 groups may not have been flushed")
