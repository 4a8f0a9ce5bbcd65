"""Tests that a key is exactly the percent-decoded bytes after ``/v1/keys/``."""

from collections.abc import Callable
from urllib.parse import quote_from_bytes

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.http.server import RunningServer

KEYS = st.binary(min_size=1, max_size=1024)
VALUES = st.binary(max_size=4096)


def escape_all_bytes(key: bytes) -> str:
    return "".join(f"%{byte:02x}" for byte in key)


ESCAPES: list[Callable[[bytes], str]] = [
    quote_from_bytes,
    escape_all_bytes,
    lambda key: quote_from_bytes(key, safe=""),
]


@settings(
    max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(KEYS, st.sampled_from(ESCAPES), VALUES)
async def test_arbitrary_key_and_value_round_trip(
    http: RunningServer, key: bytes, escape: Callable[[bytes], str], value: bytes
) -> None:
    target = "/v1/keys/" + escape(key)
    assert (await http.send("PUT", target, value)).code in (200, 201)
    assert http.service.stored(key) == value
    assert (await http.send("GET", target)).body == value


@pytest.mark.parametrize(
    ("target", "key"),
    [
        ("/v1/keys/a/b", b"a/b"),
        ("/v1/keys/a%2Fb", b"a/b"),
        ("/v1/keys//", b"/"),
        ("/v1/keys/a+b", b"a+b"),
        ("/v1/keys/%00", b"\x00"),
        ("/v1/keys/%ff%FE", b"\xff\xfe"),
        ("/v1/keys/../x/./y", b"../x/./y"),
        ("/v1/keys/%3F%23", b"?#"),
        ("/v1/keys/%25", b"%"),
        ("/v1/keys/%2541", b"%41"),
        ("/v1/keys/a;b=c,d", b"a;b=c,d"),
        ("/v1/keys/k?", b"k"),
        ("http://somewhere:80/v1/keys/k", b"k"),
    ],
)
async def test_target_decodes_to_key(http: RunningServer, target: str, key: bytes) -> None:
    assert (await http.send("PUT", target, b"v")).code == 201
    assert http.service.stored(key) == b"v"


@pytest.mark.parametrize("raw", ["schlüssel", "a#b"])
async def test_key_with_unescaped_invalid_character_is_rejected(
    http: RunningServer, raw: str
) -> None:
    assert (await http.send("PUT", f"/v1/keys/{raw}", b"v")).problem == "bad-request"


@pytest.mark.parametrize("raw", ["%", "a%2", "%zz", "%2", "%%41", "%u0041"])
async def test_key_with_malformed_escape_is_rejected(http: RunningServer, raw: str) -> None:
    assert (await http.send("GET", f"/v1/keys/{raw}")).problem == "bad-request"


@pytest.mark.parametrize("target", ["/v1/keys/", "/v1/keys/?ttl=1s"])
async def test_empty_key_is_rejected(http: RunningServer, target: str) -> None:
    assert (await http.send("PUT", target, b"v")).problem == "bad-request"


async def test_incr_of_empty_key_is_rejected(http: RunningServer) -> None:
    assert (await http.send("POST", "/v1/keys//incr")).problem == "bad-request"


async def test_key_above_size_limit_is_413(http: RunningServer) -> None:
    longest = "%ff" * 1024
    assert (await http.send("PUT", f"/v1/keys/{longest}", b"v")).code == 201
    response = await http.send("PUT", f"/v1/keys/{longest}x", b"v")
    assert (response.code, response.problem) == (413, "key-too-large")


async def test_key_above_request_line_limit_is_414(http: RunningServer) -> None:
    response = await http.send("GET", "/v1/keys/" + "k" * 20_000)
    assert (response.code, response.problem) == (414, "uri-too-long")
    assert response.headers["connection"] == "close"
