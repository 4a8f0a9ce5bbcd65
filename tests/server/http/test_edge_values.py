"""Zero, false, empty, quoted and repeated values never do the opposite of what they appear to."""

import json
from typing import Any

import pytest

from tests.support.http.server import RunningServer
from tests.support.http.wire import RawResponse

LOCK = "/v1/keys/lock:a"


async def acquire(http: RunningServer) -> None:
    """Store the lock with the version 1."""
    assert (await http.send("PUT", f"{LOCK}?ttl=60s", b"7", If_None_Match="*")).code == 201


async def assert_still_held(http: RunningServer) -> None:
    held = await http.send("GET", LOCK)
    assert (held.body, held.headers["etag"]) == (b"7", '"1"')
    assert "raftcache-ttl-ms" in held.headers


async def send_operation(http: RunningServer, **operation: Any) -> RawResponse:
    body = json.dumps({"operations": [{"key": "lock:a", **operation}], "atomic": False}).encode()
    return await http.send("POST", "/v1/batch", body, Content_Type="application/json")


@pytest.mark.parametrize(
    ("method", "suffix", "headers", "remedy"),
    [
        *(
            ("POST", f"/expire?ttl={zero}&fencing_token=1", {}, "set ttl to never")
            for zero in ("0", "0s", "0ms", "0.0", "00h")
        ),
        ("POST", "/expire?ttl=", {}, "is not a duration"),
        ("POST", "/expire?ttl=-1", {}, "is not a duration"),
        ("POST", "/expire?ttl=0.0001", {}, "shorter than 1ms"),
        ("POST", "/expire?ttl=1s&ttl=never", {}, "more than once"),
        ("PUT", "?ttl=0", {}, "omit ttl"),
        ("PUT", "?keep_ttl", {}, "true or false"),
        ("POST", "/incr?ttl=0", {}, "omit ttl"),
        ("POST", "/incr?by=", {}, "an integer"),
        ("POST", "/incr?by=-9&min=", {}, "an integer"),
        ("POST", "/incr?by=-9&min=null", {}, "Omit it"),
        ("POST", "/incr?by=-9&min=0&min=-9", {}, "more than once"),
        ("POST", "/incr?min=9&max=0", {}, "min must not be greater than max"),
        ("DELETE", "?fencing_token=0", {}, "an integer from 1"),
        ("DELETE", "?fencing_token=", {}, "an integer from 1"),
        *(
            (method, suffix, {name: tags}, remedy)
            for method, suffix in (
                ("PUT", ""),
                ("DELETE", ""),
                ("POST", "/incr"),
                ("POST", "/expire?ttl=never"),
            )
            for name, tags, remedy in (
                ("If_None_Match", '"*"', "without quotes"),
                ("If_None_Match", 'W/"*"', "without quotes"),
                ("If_Match", '"*"', "without quotes"),
                ("If_None_Match", '""', "would not prevent"),
                ("If_None_Match", '"0"', "would not prevent"),
                ("If_None_Match", '"9", "1-gzip"', "would not prevent"),
                ("If_None_Match", "", "must be *"),
                ("If_Match", "", "must be *"),
                ("Idempotency_Key", '""', "1 to 255"),
            )
        ),
        ("GET", "?wait=1s", {"If_None_Match": '"*"'}, "without quotes"),
    ],
)
async def test_misleading_request_is_rejected_with_a_remedy(
    http: RunningServer, method: str, suffix: str, headers: dict[str, str], remedy: str
) -> None:
    await acquire(http)
    response = await http.send(method, LOCK + suffix, **headers)
    assert response.code == 400 and remedy in response.json()["detail"]
    await assert_still_held(http)


@pytest.mark.parametrize(
    ("operation", "remedy"),
    [
        ({"op": "expire", "ttl": "0s"}, "set ttl to never"),
        ({"op": "expire", "ttl_ms": 0}, "set ttl to never"),
        ({"op": "expire", "ttl_ms": -1}, "set ttl to never"),
        ({"op": "expire", "ttl": ""}, "is not a duration"),
        ({"op": "expire", "ttl": None}, "got null"),
        ({"op": "expire", "ttl": "never", "ttl_ms": 5}, "mutually exclusive"),
        ({"op": "set", "value": "", "ttl_ms": 0}, "omit ttl"),
        ({"op": "set", "value": "", "if_absent": "true"}, "expected a boolean"),
        ({"op": "incr", "ttl_ms": 0}, "omit ttl"),
        ({"op": "incr", "by": -9, "min": None}, "got null"),
        ({"op": "incr", "by": -9, "min": False}, "expected an integer"),
        ({"op": "incr", "min": 9, "max": 0}, "min must not be greater than max"),
        ({"op": "delete", "if_fencing_token": 0}, "expected an integer"),
    ],
)
async def test_misleading_operation_is_rejected_with_a_remedy(
    http: RunningServer, operation: dict[str, Any], remedy: str
) -> None:
    await acquire(http)
    response = await send_operation(http, **operation)
    assert response.code == 400 and remedy in response.json()["detail"]
    await assert_still_held(http)


async def test_version_0_requires_a_missing_key(http: RunningServer) -> None:
    async def create(**fields: bool) -> int:
        response = await send_operation(http, op="set", value="", if_version=0, **fields)
        return int(response.json()["results"][0]["code"])

    assert [await create(if_exists=True), await create(), await create()] == [412, 201, 412]
    response = await http.send("PUT", "/v1/keys/missing", b"", If_Match='"0"')
    assert response.code == 412 and "If-None-Match: *" in response.json()["detail"]


async def test_defaults_and_empty_values_are_accepted(http: RunningServer) -> None:
    await acquire(http)
    defaults = {"if_absent": False, "if_exists": False, "keep_ttl": False, "flags": 0}
    response = await send_operation(http, op="set", value="", **defaults)
    assert response.json()["results"][0]["code"] == 200
    for method, target, code in (
        ("PUT", "/stock/expire?ttl=60&keep_ttl=false&flags=0", 201),
        ("GET", "/stock%2Fexpire?consistency=linearizable&wait=0", 200),
        ("POST", "/stock/expire/expire?ttl=never", 200),
        ("POST", "/n/incr?by=0&min=0&max=0", 200),
        ("GET", "?prefix=&cursor=&values=false&metadata=false&encoding=auto", 200),
    ):
        assert (await http.send(method, f"/v1/keys{target}")).code == code


async def test_listing_never_drops_requested_values(http: RunningServer) -> None:
    assert (await http.send("GET", "/v1/keys?values=true&metadata=true")).code == 400


async def test_repeated_json_field_has_its_last_value(http: RunningServer) -> None:
    body = b'[{"op":"incr","key":"n","by":-1,"min":-9,"min":0}]'
    response = await http.send("POST", "/v1/batch", body, Content_Type="application/json")
    assert response.json()["results"][0]["status"] == "out_of_bounds"
