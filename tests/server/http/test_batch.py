"""Tests for ``POST /v1/batch``."""

import json
from base64 import b64encode
from typing import Any
from unittest.mock import ANY

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    Condition,
    Delete,
    Expire,
    Get,
    Idempotent,
    Incr,
    Match,
    Set,
    Status,
)
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS, Limits
from raftcache.server.http.api.batch import CHUNK_BYTES, CHUNK_OPERATIONS
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RecordedMetrics, RunningServer, http_server, listening
from tests.support.http.wire import RawResponse


async def batch(http: RunningServer, body: Any, query: str = "", **headers: str) -> RawResponse:
    return await post_raw(http, json.dumps(body).encode(), query, **headers)


async def post_raw(
    http: RunningServer, body: bytes, query: str = "", **headers: str
) -> RawResponse:
    headers = {"Content_Type": "application/json"} | headers
    return await http.send("POST", f"/v1/batch{query}", body, **headers)


async def results(http: RunningServer, body: Any, query: str = "") -> list[dict[str, Any]]:
    response = await batch(http, body, query)
    assert response.code == 200, response.body
    found: list[dict[str, Any]] = response.json()["results"]
    return found


async def test_batch_results_are_in_operation_order(http: RunningServer) -> None:
    assert await results(
        http,
        [
            {"op": "set", "key": "k", "value": "v", "ttl": "30s", "flags": 7},
            {"op": "get", "key": "k"},
            {"op": "incr", "key": "n", "by": 5},
            {"op": "incr", "key": "n"},
            {"op": "expire", "key": "k", "ttl": "1m"},
            {"op": "expire", "key": "k", "ttl": "never"},
            {"op": "delete", "key": "k"},
            {"op": "get", "key": "k"},
            {"op": "incr", "key": "n", "by": INT64_MAX},
        ],
    ) == [
        {"status": "created", "code": 201, "version": 1, "fencing_token": 1},
        {"status": "ok", "code": 200, "version": 1, "fencing_token": 1}
        | {"value": "v", "ttl_ms": 30_000, "flags": 7},
        {"status": "created", "code": 201, "version": 2, "counter": 5},
        {"status": "ok", "code": 200, "version": 3, "counter": 6},
        {"status": "ok", "code": 200, "version": 4, "ttl_ms": 60_000, "fencing_token": 1},
        {"status": "ok", "code": 200, "version": 5, "fencing_token": 1},
        {"status": "ok", "code": 200},
        {"status": "not_found", "code": 404},
        {"status": "overflow", "code": 409},
    ]


async def test_batch_object_form_sets_atomic_flag(http: RunningServer) -> None:
    operations = [{"op": "set", "key": "a", "value": "1"}]
    for body, atomic in [
        (operations, False),
        ({"operations": operations}, False),
        ({"operations": operations, "atomic": False}, False),
        ({"operations": operations, "atomic": True}, True),
    ]:
        await results(http, body)
        assert http.service.batches[-1] == ([Set(b"a", b"1")], atomic)


@pytest.mark.parametrize("body", [[], {"operations": []}])
async def test_batch_empty_has_no_results(http: RunningServer, body: Any) -> None:
    assert await results(http, body) == []


async def test_batch_fields_map_to_operations(http: RunningServer) -> None:
    await results(
        http,
        [
            {"op": "get", "key_base64": "/w=="},
            {"op": "set", "key": "k", "value_base64": "AP8=", "ttl_ms": 9, "if_absent": True},
            {"op": "set", "key": "k", "value": "", "keep_ttl": True, "if_exists": True},
            {"op": "delete", "key": "k", "if_version": 3},
            {"op": "incr", "key": "k", "by": INT64_MIN, "if_version": 4, "if_exists": True},
            {"op": "expire", "key": "k", "ttl": "2s", "if_absent": True, "if_version": 5},
        ],
    )
    assert http.service.batches[-1][0] == [
        Get(b"\xff"),
        Set(b"k", b"\x00\xff", 9, 0, Condition(Match.ABSENT)),
        Set(b"k", b"", 0, 0, Condition(Match.EXISTS), True),
        Delete(b"k", Condition(Match.VERSION_IN, (3,))),
        Incr(b"k", INT64_MIN, Condition(Match.VERSION_IN, (4,))),
        Expire(b"k", 2000, Condition(Match.VERSION_IN, ())),
    ]


@settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(st.binary(min_size=1, max_size=100), st.binary(max_size=300))
async def test_batch_round_trips_arbitrary_bytes(
    http: RunningServer, key: bytes, value: bytes
) -> None:
    key64 = b64encode(key).decode()
    value64 = b64encode(value).decode()
    found = await results(
        http,
        [
            {"op": "set", "key_base64": key64, "value_base64": value64},
            {"op": "get", "key_base64": key64},
        ],
    )
    result = found[1]
    if "value" in result:
        assert result["value"].encode() == value
    else:
        assert result["value_base64"] == value64
    read = {"op": "get", "key_base64": key64}
    assert (await results(http, [read], "?encoding=base64"))[0]["value_base64"] == value64


@pytest.mark.parametrize(
    ("operation", "message"),
    [
        ({"op": "get"}, "'key' and 'key_base64'"),
        ({"op": "get", "key": "k", "key_base64": "aw=="}, "'key' and 'key_base64'"),
        ({"op": "get", "key": ""}, "key must not be empty"),
        ({"op": "get", "key_base64": "a"}, "base64"),
        ({"op": "get", "key": 5}, "operation 1, field 'key': expected a"),
        ({"op": "get", "key": "k", "value": "v"}, "unknown field `value`"),
        ({"op": "set", "key": "k"}, "'value' and 'value_base64'"),
        ({"op": "set", "key": "k", "value": 5}, "operation 1, field 'value': expected a"),
        ({"op": "set", "key": "k", "value": "v", "tll": "5s"}, "unknown field `tll`"),
        ({"op": "set", "key": "k", "value": "v", "ttl": "soon"}, "is not a duration"),
        ({"op": "set", "key": "k", "value": "v", "ttl": "0"}, "at least 1ms"),
        ({"op": "set", "key": "k", "value": "v", "ttl": 5}, "operation 1, field 'ttl': expected a"),
        (
            {"op": "set", "key": "k", "value": "v", "ttl": "5s", "ttl_ms": 5},
            "'ttl' and 'ttl_ms' are mutually exclusive",
        ),
        (
            {"op": "set", "key": "k", "value": "v", "ttl": "5s", "keep_ttl": True},
            "mutually exclusive",
        ),
        (
            {"op": "set", "key": "k", "value": "v", "ttl_ms": -1},
            "Operation 1: The TTL must be at least 1ms",
        ),
        (
            {"op": "set", "key": "k", "value": "v", "flags": 2**32},
            "operation 1, field 'flags': expected a",
        ),
        (
            {"op": "set", "key": "k", "value": "v", "if_version": -1},
            "operation 1, field 'if_version': expected a",
        ),
        ({"op": "incr", "key": "k", "by": INT64_MAX + 1}, "operation 1, field 'by': expected a"),
        ({"op": "incr", "key": "k", "by": 1.5}, "operation 1, field 'by': expected a"),
        ({"op": "expire", "key": "k"}, "expire requires"),
        ({"op": "expire", "key": "k", "ttl": "999999999d"}, "at most"),
        ({"op": "explode", "key": "k"}, "explode"),
        ({"key": "k"}, "op"),
        ("get", "operation 1: expected an object, got a string"),
    ],
)
async def test_batch_with_malformed_operation_is_rejected_entirely(
    http: RunningServer, operation: Any, message: str
) -> None:
    response = await batch(http, [{"op": "set", "key": "k", "value": "v"}, operation])
    assert (response.code, response.problem) == (400, "bad-request")
    assert message in response.json()["detail"]
    assert http.service.batches == []


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"null", b"5", b'"x"', b"{}", b"[", b"\xff", b"[" * 60_000, b'{"operations": 1}'],
)
async def test_batch_with_invalid_body_is_rejected(http: RunningServer, body: bytes) -> None:
    assert (await post_raw(http, body)).problem == "bad-request"


async def test_batch_key_with_lone_surrogate_is_rejected(http: RunningServer) -> None:
    body = b'[{"op": "get", "key": "\\ud800"}]'
    assert (await post_raw(http, body)).problem == "bad-request"


async def test_batch_with_unknown_option_is_rejected(http: RunningServer) -> None:
    assert (await batch(http, {"operations": [], "atomik": True})).problem == "bad-request"


async def test_batch_with_oversized_key_or_value_is_rejected_entirely(http: RunningServer) -> None:
    key = await batch(http, [{"op": "get", "key": "k" * 1025}])
    assert (key.code, key.problem) == (413, "key-too-large")
    value = "v" * (SMALL.max_value_bytes + 1)
    response = await batch(http, [{"op": "set", "key": "k", "value": value}])
    assert (response.code, response.problem) == (413, "value-too-large")
    assert response.json()["detail"].startswith("Operation 0:")
    assert "max_value_bytes" in response.json()["detail"]
    assert http.service.batches == []


async def test_batch_with_too_many_operations_is_413(http: RunningServer) -> None:
    response = await batch(http, [{"op": "get", "key": "k"}] * (SMALL.max_batch_operations + 1))
    assert (response.code, response.problem) == (413, "batch-too-large")


async def test_batch_omits_values_beyond_response_limit(http: RunningServer) -> None:
    http.service.apply(Set(b"k", b"v" * 1000))
    response = await batch(http, [{"op": "get", "key": "k"}] * 5)
    outcomes = [(each["status"], each["code"]) for each in response.json()["results"]]
    assert outcomes == [("ok", 200)] * 3 + [("response_too_large", 413)] * 2


async def test_batch_accepts_byte_order_mark_but_not_utf_16(http: RunningServer) -> None:
    text = '[{"op": "get", "key": "a"}]\r\n'
    assert (await post_raw(http, text.encode("utf-8-sig"))).code == 200
    response = await post_raw(http, text.encode("utf-16"))
    assert response.code == 400
    assert b"not UTF-8" in response.body


async def test_batch_with_oversized_body_is_413(http: RunningServer) -> None:
    response = await post_raw(http, b" " * (SMALL.max_batch_bytes + 1))
    assert (response.code, response.problem) == (413, "batch-too-large")


@pytest.mark.parametrize("content_type", ["application/json", "Application/JSON; charset=utf-8"])
async def test_batch_accepts_json_content_type(http: RunningServer, content_type: str) -> None:
    assert (await batch(http, [], Content_Type=content_type)).code == 200


@pytest.mark.parametrize(
    "content_type",
    [{}, {"Content-Type": ""}, {"Content-Type": "application/x-www-form-urlencoded"}],
)
async def test_batch_with_other_content_type_is_415(
    http: RunningServer, content_type: dict[str, str]
) -> None:
    response = await http.send("POST", "/v1/batch", b"[]", **content_type)
    assert (response.code, response.problem) == (415, "unsupported-media-type")


async def test_batch_with_content_encoding_is_415(http: RunningServer) -> None:
    assert (await batch(http, [], Content_Encoding="gzip")).code == 415


async def test_batch_idempotency_key_applies_each_write_once(http: RunningServer) -> None:
    body = [{"op": "incr", "key": "a"}, {"op": "get", "key": "a"}, {"op": "delete", "key": "b"}]
    first = await batch(http, body, Idempotency_Key="abc")
    assert http.service.batches[-1][0] == [
        Idempotent(b"abc\0000", 0, Incr(b"a")),
        Get(b"a"),
        Idempotent(b"abc\0002", 0, Delete(b"b")),
    ]
    again = await batch(http, body, Idempotency_Key="abc")
    assert first.json() == again.json()


async def test_batch_write_ids_do_not_collide_with_idempotency_keys(http: RunningServer) -> None:
    one = [{"op": "incr", "key": "n"}]
    await batch(http, one, Idempotency_Key="pay")
    for name in ("pay0", "pay#0", "pay:0", "pay-0", "pay/0", "pay.0"):
        await http.send("POST", "/v1/keys/n/incr", Idempotency_Key=name)
    assert (await http.send("GET", "/v1/keys/n")).body == b"7"


async def test_batch_with_idempotency_key_applies_every_chunk(service: FakeService) -> None:
    async with listening(http_server(service, Limits(), RecordedMetrics())) as port:
        body = [{"op": "incr", "key": "a"}] * (CHUNK_OPERATIONS + 1)
        response = await batch(RunningServer(service, port), body, Idempotency_Key="abc")
        assert response.json()["results"][-1]["counter"] == len(body)


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (Status.UNAVAILABLE, 503),
        (Status.SESSIONS_FULL, 503),
        (Status.STORAGE_FULL, 503),
        (Status.UNKNOWN, 504),
    ],
)
async def test_batch_with_idempotency_key_stops_at_first_failed_chunk(
    service: FakeService, status: Status, code: int
) -> None:
    """Otherwise a retry would apply earlier operations after later ones (simulator seed
    3003921).
    """
    async with listening(http_server(service, Limits(), RecordedMetrics())) as port:
        http = RunningServer(service, port)
        service.fail_with = status
        body = [{"op": "incr", "key": "a"}] * (CHUNK_OPERATIONS + 1)
        outcomes = (await batch(http, body, Idempotency_Key="abc")).json()["results"]
        assert [each["code"] for each in outcomes] == [code] * CHUNK_OPERATIONS + [503]
        assert len(service.batches) == 1


async def test_atomic_batch_is_all_or_nothing(http: RunningServer) -> None:
    operations = [
        {"op": "set", "key": "a", "value": "1"},
        {"op": "set", "key": "b", "value": "2", "if_exists": True},
    ]
    found = await results(http, {"operations": operations, "atomic": True})
    assert [result["status"] for result in found] == ["aborted", "precondition_failed"]
    assert http.service.stored(b"a") is None


async def test_atomic_batch_with_idempotency_key_is_applied_once(http: RunningServer) -> None:
    body = {"operations": [{"op": "incr", "key": "a"}, {"op": "get", "key": "a"}], "atomic": True}
    first = await batch(http, body, Idempotency_Key="abc")
    again = await batch(http, body, Idempotency_Key="abc")
    assert first.json() == again.json()
    assert first.json()["results"][0]["counter"] == 1
    assert http.service.stored(b"a") == b"1"


@pytest.mark.parametrize(
    ("status", "result"),
    [
        (Status.UNAVAILABLE, {"status": "unavailable", "code": 503}),
        (Status.STORAGE_FULL, {"status": "storage_full", "code": 503}),
        (Status.UNKNOWN, {"status": "unknown", "code": 504}),
        (Status.ABORTED, {"status": "aborted", "code": 424}),
        (Status.TOO_LARGE, {"status": "too_large", "code": 413, "detail": ANY}),
        (Status.OUT_OF_MEMORY, {"status": "out_of_memory", "code": 507, "detail": ANY}),
    ],
)
async def test_batch_reports_status_per_operation(
    http: RunningServer, status: Status, result: dict[str, Any]
) -> None:
    http.service.fail_with = status
    assert await results(http, [{"op": "get", "key": "k"}]) == [result]
    assert http.observed.failed_batches == (result["code"] >= 500)


@pytest.mark.parametrize("query", ["?encoding=hex", "?timeout=never", "?nonsense=1"])
async def test_batch_with_invalid_parameter_is_rejected(http: RunningServer, query: str) -> None:
    assert (await batch(http, [], query)).problem == "bad-request"


async def test_batch_allows_only_post(http: RunningServer) -> None:
    response = await http.send("GET", "/v1/batch")
    assert (response.code, response.headers["allow"]) == (405, "POST")


async def test_batch_is_chunked_and_atomic_batch_is_limited(
    service: FakeService,
) -> None:
    async with listening(http_server(service, Limits(), RecordedMetrics())) as port:
        http = RunningServer(service, port)
        operations = [{"op": "incr", "key": "n"}] * (2 * CHUNK_OPERATIONS + 1)
        outcomes = await results(http, operations)
        assert [each["counter"] for each in outcomes] == list(range(1, len(operations) + 1))
        assert [len(ops) for ops, _ in service.batches] == [CHUNK_OPERATIONS, CHUNK_OPERATIONS, 1]

        invalid = [*operations, {"op": "incr", "key": ""}]
        assert f"Operation {len(operations)}:" in (await batch(http, invalid)).json()["detail"]

        atomic = {"atomic": True, "operations": operations[:1] * (MAX_ATOMIC_OPERATIONS + 1)}
        assert (await batch(http, atomic)).problem == "batch-too-large"
        assert len(service.batches) == 3, "the rejected batches must not be submitted"


async def test_batch_of_large_values_is_submitted_in_small_chunks(service: FakeService) -> None:
    async with listening(http_server(service, Limits(), RecordedMetrics())) as port:
        value = "x" * (CHUNK_BYTES // 2)
        operations = [{"op": "set", "key": f"k{number}", "value": value} for number in range(5)]
        outcomes = await results(RunningServer(service, port), operations)
        assert [each["code"] for each in outcomes] == [201] * 5
        assert [len(ops) for ops, _ in service.batches] == [2, 2, 1]


async def test_batch_returns_long_control_character_values_as_base64(http: RunningServer) -> None:
    """Each control character would take 6 bytes in JSON."""
    short = b"\0" * 100
    long = b"\0" * 2000
    text = b"\t\n" * 1000
    for key, value in ((b"a", short), (b"b", long), (b"c", text)):
        http.service.apply(Set(key, value))
    outcomes = [
        (await batch(http, [{"op": "get", "key": key}])).json()["results"][0] for key in "abc"
    ]
    assert [each.get("value") for each in outcomes] == [short.decode(), None, text.decode()]
    assert outcomes[1]["value_base64"] == b64encode(long).decode()
