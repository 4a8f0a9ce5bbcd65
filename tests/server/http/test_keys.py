"""Tests for ``/v1/keys/{key}``: get, put, delete, increment and expire."""

import asyncio
import json
from typing import Any
from urllib.parse import urlencode

import pytest

from raftcache.cache.ops import CLIENT_STATUSES, INT64_MAX, INT64_MIN, Idempotent, Incr, Set, Status
from tests.support.http.server import RunningServer


async def test_get_returns_stored_value_and_version(http: RunningServer) -> None:
    created = await http.send("PUT", "/v1/keys/k", b"one")
    assert (created.code, created.body) == (201, b"")
    found = await http.send("GET", "/v1/keys/k")
    assert (found.code, found.body) == (200, b"one")
    assert found.headers["content-type"] == "application/octet-stream"
    assert found.version == created.version


async def test_put_of_existing_key_is_200_with_higher_version(http: RunningServer) -> None:
    created = await http.send("PUT", "/v1/keys/k", b"one")
    replaced = await http.send("PUT", "/v1/keys/k", b"two")
    assert replaced.code == 200
    assert replaced.version > created.version


async def test_get_of_missing_key_is_404(http: RunningServer) -> None:
    response = await http.send("GET", "/v1/keys/none")
    assert (response.code, response.problem) == (404, "key-not-found")


async def test_put_accepts_empty_value(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"")
    found = await http.send("GET", "/v1/keys/k")
    assert (found.code, found.body, found.headers["content-length"]) == (200, b"", "0")


async def test_head_returns_length_without_body(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"12345")
    response = await http.send("HEAD", "/v1/keys/k")
    assert (response.code, response.headers["content-length"], response.version) == (200, "5", 1)


async def test_cache_control_requires_revalidation(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1")
    assert (await http.send("GET", "/v1/keys/k")).headers["cache-control"] == "no-cache"
    assert (await http.send("GET", "/v1/keys/no")).headers["cache-control"] == "no-store"


async def test_delete_is_204_then_404(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1")
    assert (await http.send("DELETE", "/v1/keys/k")).code == 204
    assert (await http.send("DELETE", "/v1/keys/k")).problem == "key-not-found"


@pytest.mark.parametrize(
    ("ttl", "milliseconds"),
    [("500ms", 500), ("30s", 30_000), ("30", 30_000), ("5m", 300_000), ("2h", 7_200_000)],
)
async def test_ttl_is_stored_and_returned(http: RunningServer, ttl: str, milliseconds: int) -> None:
    await http.send("PUT", f"/v1/keys/k?ttl={ttl}", b"1")
    found = await http.send("GET", "/v1/keys/k")
    assert found.headers["raftcache-ttl-ms"] == str(milliseconds)


async def test_get_omits_unset_ttl_and_flags(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1")
    found = await http.send("GET", "/v1/keys/k")
    assert "raftcache-ttl-ms" not in found.headers
    assert "raftcache-flags" not in found.headers


@pytest.mark.parametrize("ttl", ["0", "-1", "1y", "", "0.5ms", "99999999999999999d"])
async def test_invalid_ttl_is_rejected(http: RunningServer, ttl: str) -> None:
    response = await http.send("PUT", f"/v1/keys/k?ttl={ttl}", b"1")
    assert (response.code, response.problem) == (400, "bad-request")
    assert http.service.writes == []


async def test_keep_ttl_retains_existing_ttl(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k?ttl=30s", b"1")
    await http.send("PUT", "/v1/keys/k?keep_ttl=true", b"2")
    found = await http.send("GET", "/v1/keys/k")
    assert (found.body, found.headers["raftcache-ttl-ms"]) == (b"2", "30000")


async def test_ttl_and_keep_ttl_are_mutually_exclusive(http: RunningServer) -> None:
    response = await http.send("PUT", "/v1/keys/k?ttl=1s&keep_ttl=true", b"1")
    assert response.problem == "bad-request"


async def test_flags_round_trip(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k?flags=4294901759", b"1")
    found = await http.send("GET", "/v1/keys/k")
    assert found.headers["raftcache-flags"] == "4294901759"


@pytest.mark.parametrize("flags", ["-1", "4294901760", "4294967295", "4294967296", "x", "1.5"])
async def test_reserved_or_invalid_flags_are_rejected(http: RunningServer, flags: str) -> None:
    assert (await http.send("PUT", f"/v1/keys/k?flags={flags}", b"1")).code == 400


async def test_incr_of_missing_key_starts_at_zero(http: RunningServer) -> None:
    first = await http.send("POST", "/v1/keys/k/incr")
    second = await http.send("POST", "/v1/keys/k/incr?by=-5")
    assert (first.code, first.json()) == (200, {"value": 1, "version": 1})
    assert second.json() == {"value": -4, "version": 2}
    assert second.version == 2


@pytest.mark.parametrize("by", [str(INT64_MAX), str(INT64_MIN)])
async def test_incr_accepts_int64_bounds(http: RunningServer, by: str) -> None:
    assert (await http.send("POST", f"/v1/keys/k/incr?by={by}")).json()["value"] == int(by)


@pytest.mark.parametrize("by", [str(INT64_MAX + 1), str(INT64_MIN - 1), "1.5", "", "+1", "9" * 99])
async def test_incr_by_invalid_int64_is_rejected(http: RunningServer, by: str) -> None:
    assert (await http.send("POST", f"/v1/keys/k/incr?by={by}")).problem == "bad-request"


async def test_incr_of_non_integer_is_409(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"text")
    response = await http.send("POST", "/v1/keys/k/incr")
    assert (response.code, response.problem) == (409, "not-an-integer")


async def test_incr_overflow_is_409(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", str(INT64_MAX).encode())
    response = await http.send("POST", "/v1/keys/k/incr")
    assert (response.code, response.problem) == (409, "overflow")


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize(
    ("stored", "fields", "expected"),
    [
        (b"1", {"by": -1, "min": 0}, b"0"),
        (b"1", {"by": -2, "min": 0}, None),
        (b"1", {"by": 1, "max": 2}, b"2"),
        (b"1", {"by": 2, "max": 2}, None),
        (b"-5", {"by": 1, "min": 0, "max": 9}, b"-4"),
        (b"15", {"by": -1, "min": 0, "max": 9}, b"14"),
        (b"15", {"by": 0, "min": 0, "max": 9}, b"15"),
        (b"1", {"by": INT64_MAX, "max": INT64_MAX}, None),
        (None, {"by": -1, "min": 0}, None),
        (None, {"by": 1, "min": 5}, b"1"),
    ],
)
async def test_incr_bound_limits_only_its_own_direction(
    http: RunningServer,
    in_batch: bool,
    stored: bytes | None,
    fields: dict[str, int],
    expected: bytes | None,
) -> None:
    if stored is not None:
        await http.send("PUT", "/v1/keys/k", stored)
    if in_batch:
        body = json.dumps([{"op": "incr", "key": "k", **fields}]).encode()
        response = await http.send("POST", "/v1/batch", body, Content_Type="application/json")
        rejected = response.json()["results"][0]["status"] == "out_of_bounds"
    else:
        response = await http.send("POST", f"/v1/keys/k/incr?{urlencode(fields)}")
        rejected = response.code == 409 and response.problem == "out-of-bounds"
    assert (rejected, http.service.stored(b"k")) == (expected is None, expected or stored)


async def test_incr_out_of_bounds_is_a_recorded_result(http: RunningServer) -> None:
    async def buy(order: str) -> int:
        return (await http.send("POST", "/v1/keys/k/incr?by=-1&min=0", Idempotency_Key=order)).code

    assert await buy("a") == 409
    await http.send("PUT", "/v1/keys/k", b"1")
    assert [await buy("a"), await buy("b"), await buy("b"), await buy("c")] == [409, 200, 200, 409]


async def test_expire_sets_and_removes_ttl(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1")
    limited = await http.send("POST", "/v1/keys/k/expire?ttl=90s")
    assert (limited.code, limited.json()) == (200, {"version": 2, "ttl_ms": 90_000})
    forever = await http.send("POST", "/v1/keys/k/expire?ttl=never")
    assert forever.json() == {"version": 3, "ttl_ms": None}
    assert "raftcache-ttl-ms" not in (await http.send("GET", "/v1/keys/k")).headers


async def test_expire_of_missing_key_is_404(http: RunningServer) -> None:
    assert (await http.send("POST", "/v1/keys/k/expire?ttl=1s")).problem == "key-not-found"


async def test_expire_requires_ttl(http: RunningServer) -> None:
    assert (await http.send("POST", "/v1/keys/k/expire")).problem == "bad-request"


async def test_action_suffix_applies_only_to_post(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/a/incr", b"7")
    await http.send("POST", "/v1/keys/a/incr/incr")
    assert (await http.send("GET", "/v1/keys/a/incr")).body == b"8"
    assert (await http.send("GET", "/v1/keys/a")).code == 404


async def test_escaped_slash_before_incr_is_part_of_key(http: RunningServer) -> None:
    response = await http.send("POST", "/v1/keys/a%2Fincr")
    assert (response.code, response.headers["allow"]) == (405, "GET, HEAD, PUT, DELETE")


@pytest.mark.parametrize("method", ["PATCH", "OPTIONS", "POST", "TRACE", "PROPFIND"])
async def test_other_methods_are_405_with_allow(http: RunningServer, method: str) -> None:
    response = await http.send(method, "/v1/keys/k")
    assert (response.code, response.problem) == (405, "method-not-allowed")
    assert response.headers["allow"] == "GET, HEAD, PUT, DELETE"


@pytest.mark.parametrize(
    ("query", "stale", "staleness"),
    [
        ("", False, None),
        ("?consistency=linearizable", False, None),
        ("?consistency=stale", True, None),
        ("?consistency=stale&max_staleness=250ms", True, 0.25),
    ],
)
async def test_get_uses_requested_consistency(
    http: RunningServer, query: str, stale: bool, staleness: float | None
) -> None:
    await http.send("GET", f"/v1/keys/k{query}")
    assert http.service.reads[-1][2:] == (stale, staleness)


@pytest.mark.parametrize("query", ["consistency=lease", "max_staleness=1s", "consistency="])
async def test_invalid_consistency_is_rejected(http: RunningServer, query: str) -> None:
    assert (await http.send("GET", f"/v1/keys/k?{query}")).problem == "bad-request"


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("PUT", "/v1/keys/k?tll=30s"),
        ("PUT", "/v1/keys/k?ttl=1s&ttl=2s"),
        ("GET", "/v1/keys/k?ttl=1s"),
        ("GET", "/v1/keys/k?timeout=%FF"),
        ("DELETE", "/v1/keys/k?x"),
        ("GET", "/v1/cluster?verbose=1"),
        ("POST", "/v1/batch?atomic=true"),
    ],
)
async def test_unknown_repeated_or_undecodable_parameters_are_rejected(
    http: RunningServer, method: str, target: str
) -> None:
    assert (await http.send(method, target, b"")).problem == "bad-request"


async def test_timeout_parameter_sets_deadline(http: RunningServer) -> None:
    before = http.service.now()
    await http.send("GET", "/v1/keys/k?timeout=20s")
    deadline = http.service.reads[-1][1]
    assert before + 20 <= deadline <= http.service.now() + 20


@pytest.mark.parametrize("value", ["0", "61s", "soon"])
async def test_invalid_timeout_is_rejected(http: RunningServer, value: str) -> None:
    assert (await http.send("GET", f"/v1/keys/k?timeout={value}")).problem == "bad-request"


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_unavailable_is_503_with_retry_after(http: RunningServer, method: str) -> None:
    http.service.fail_with = Status.UNAVAILABLE
    response = await http.send(method, "/v1/keys/k", b"1" if method == "PUT" else None)
    assert (response.code, response.problem) == (503, "unavailable")
    assert response.headers["retry-after"] == "1"
    assert "not applied" in response.json()["detail"]


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_full_disk_is_503_storage_full(http: RunningServer, method: str) -> None:
    http.service.fail_with = Status.STORAGE_FULL
    response = await http.send(method, "/v1/keys/k", b"1" if method == "PUT" else None)
    assert (response.code, response.problem) == (503, "storage-full")
    assert response.headers["retry-after"] == "1"
    assert "nothing was applied" in response.json()["detail"]


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_unknown_outcome_is_504(http: RunningServer, method: str) -> None:
    http.service.fail_with = Status.UNKNOWN
    response = await http.send(method, "/v1/keys/k", b"1" if method == "PUT" else None)
    assert (response.code, response.problem) == (504, "outcome-unknown")
    assert "The outcome is unknown" in response.json()["detail"]


async def test_entry_larger_than_budget_is_413(http: RunningServer) -> None:
    http.service.fail_with = Status.TOO_LARGE
    response = await http.send("PUT", "/v1/keys/k", b"1")
    assert (response.code, response.problem) == (413, "memory-budget-exceeded")


async def test_write_without_evictable_keys_is_507(http: RunningServer) -> None:
    http.service.fail_with = Status.OUT_OF_MEMORY
    response = await http.send("PUT", "/v1/keys/k", b"1")
    assert (response.code, response.problem) == (507, "out-of-memory")


@pytest.mark.parametrize(
    "status", [s for s in CLIENT_STATUSES if s not in (Status.OK, Status.CREATED)]
)
async def test_every_failure_status_maps_to_problem(http: RunningServer, status: Status) -> None:
    http.service.fail_with = status
    for method, target in [
        ("GET", "/v1/keys/k"),
        ("PUT", "/v1/keys/k"),
        ("DELETE", "/v1/keys/k"),
        ("POST", "/v1/keys/k/incr"),
        ("POST", "/v1/keys/k/expire?ttl=1s"),
    ]:
        response = await http.send(method, target, b"")
        assert response.problem
        assert response.code != 500


async def test_idempotency_key_applies_write_once(http: RunningServer) -> None:
    first = await http.send("POST", "/v1/keys/k/incr?by=3", Idempotency_Key="abc")
    again = await http.send("POST", "/v1/keys/k/incr?by=3", Idempotency_Key="abc")
    assert first.json() == again.json() == {"value": 3, "version": 1}
    assert http.service.writes[0][0] == Idempotent(b"abc", 0, Incr(b"k", 3))


async def test_idempotency_key_replays_original_response(http: RunningServer) -> None:
    first = await http.send("PUT", "/v1/keys/k", b"1", Idempotency_Key="abc")
    again = await http.send("PUT", "/v1/keys/k", b"1", Idempotency_Key="abc")
    assert (first.code, first.version) == (again.code, again.version) == (201, 1)


async def test_idempotency_key_may_be_quoted(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1", Idempotency_Key='"abc"')
    assert http.service.writes[0][0] == Idempotent(b"abc", 0, Set(b"k", b"1"))


@pytest.mark.parametrize(
    ("method", "target"),
    [("PUT", "k"), ("DELETE", "k"), ("POST", "k/incr"), ("POST", "k/expire?ttl=9")],
)
async def test_idempotency_time_orders_writes(
    http: RunningServer, method: str, target: str
) -> None:
    async def send(date: int, path: str = target) -> Any:
        headers = {"Idempotency_Key": "abc", "Idempotency_Time": str(date)}
        return await http.send(method, f"/v1/keys/{path}", **headers)

    await http.send("PUT", "/v1/keys/k", b"1")
    first = await send(5)
    retry = await send(5)
    different = await send(5, f"other{target}")
    assert first.code < 300 and (first.code, first.body) == (retry.code, retry.body)
    assert (different.code, different.problem) == (422, "idempotency-key-reused")
    assert (await send(6, f"other{target}")).code in (200, 201, 404)
    outdated = await send(5)
    assert (outdated.code, outdated.problem) == (409, "idempotency-time-superseded")
    assert "may have been applied" in outdated.json()["detail"]


@pytest.mark.parametrize("atomic", [False, True])
async def test_idempotency_time_covers_batch(http: RunningServer, atomic: bool) -> None:
    body = json.dumps({"atomic": atomic, "operations": [{"op": "incr", "key": "k"}] * 2}).encode()
    headers = {"Content_Type": "application/json", "Idempotency_Key": "abc"}
    outcomes = []
    for date in "1221":
        response = await http.send("POST", "/v1/batch", body, Idempotency_Time=date, **headers)
        outcomes += [each.get("counter", each["status"]) for each in response.json()["results"]]
    assert outcomes == [1, 2, 3, 4, 3, 4, "date_superseded", "date_superseded"]


@pytest.mark.parametrize(
    "date",
    ["", "-1", "+1", "01", "1.0", "1, 1", str(INT64_MAX + 1), "9" * 5000],
    ids=lambda date: date[:20],
)
async def test_invalid_idempotency_time_is_400(http: RunningServer, date: str) -> None:
    response = await http.send("PUT", "/v1/keys/k", Idempotency_Key="a", Idempotency_Time=date)
    assert (response.code, http.service.writes) == (400, [])


async def test_idempotency_time_without_key_is_400(http: RunningServer) -> None:
    response = await http.send("PUT", "/v1/keys/k", Idempotency_Time="1")
    assert (response.code, http.service.writes) == (400, [])


async def test_idempotency_key_reuse_is_422(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1", Idempotency_Key="abc")
    response = await http.send("PUT", "/v1/keys/k", b"2", Idempotency_Key="abc")
    assert (response.code, response.problem) == (422, "idempotency-key-reused")


@pytest.mark.parametrize("key", ["", '""', "a b", "é", "x" * 256])
async def test_idempotency_key_invalid_is_rejected(http: RunningServer, key: str) -> None:
    response = await http.send("PUT", "/v1/keys/k", b"1", Idempotency_Key=key)
    assert response.problem == "bad-request"
    assert http.service.writes == []


async def test_requests_are_counted_by_operation_and_status(http: RunningServer) -> None:
    await http.send("PUT", "/v1/keys/k", b"1")
    await http.send("HEAD", "/v1/keys/k")
    await http.send("POST", "/v1/keys/k/incr")
    await http.send("PATCH", "/v1/keys/k")
    await http.send("GET", "/nowhere")
    assert http.observed.requests == [
        ("put", 201),
        ("get", 200),
        ("incr", 200),
        ("other", 405),
        ("other", 404),
    ]


async def test_connections_are_served_concurrently(http: RunningServer) -> None:
    http.service.hold()
    waiting = [asyncio.create_task(http.send("PUT", f"/v1/keys/{i}", b"")) for i in range(50)]
    await http.until(lambda: len(http.service.writes) == 50)
    http.service.release()
    assert {response.code for response in await asyncio.gather(*waiting)} == {201}
