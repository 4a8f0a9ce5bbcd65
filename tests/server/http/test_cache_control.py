"""Tests that every response states whether a proxy may store it."""

import re

import pytest

from tests.support.acl import calls
from tests.support.acl.code_paths import AS_ADMIN, Attempt, request, run_attempt
from tests.support.acl.oracle import ModelPermissions
from tests.support.acl.world import NATIVE_MODES, WorldConnection, world


def cache_control(reply: bytes) -> str:
    head = reply.partition(b"\r\n\r\n")[0].decode()
    return " and ".join(re.findall(r"(?i)\r\nCache-Control: ([^\r]*)", head))


def expected(call: str, reply: bytes) -> str:
    if reply.startswith((b"HTTP/1.1 200", b"HTTP/1.1 304")):
        for pattern, value in {
            r"(GET|HEAD) /v1/keys/(?!.*holder=)": "no-cache",
            r"HEAD /v1/watch": "no-store, no-transform",
            r"HEAD /docs/": "private, max-age=86400",
        }.items():
            if re.match(pattern, call):
                return value
    return "no-store"


@pytest.mark.parametrize("native", NATIVE_MODES)
@pytest.mark.parametrize("code_path", ["kept_alive", "unauthenticated"])
def test_every_endpoint_sets_cache_control(native: bool, code_path: str) -> None:
    for call in calls.HTTP:
        attempt = Attempt("http", call, code_path)
        reply = run_attempt(world(native), ModelPermissions(), attempt).reply
        assert cache_control(reply) == expected(call, reply), (call, reply[:300])


@pytest.mark.parametrize("native", NATIVE_MODES)
@pytest.mark.parametrize(
    ("line", "field", "status"),
    [
        ("GET /", "Accept: text/html", 302),
        ("GET /v1/keys/a:s", "If-None-Match: *", 304),
        ("GET /v1/keys/a:none", "Accept: */*", 404),
        ("PUT /v1/keys/a:s", "If-None-Match: *", 412),
        ("OPTIONS *", "Accept: */*", 400),
        ("PATCH /v1/keys/a:s", "Accept: */*", 405),
        ("GET /", "no colon", 400),
    ],
)
def test_other_statuses_set_cache_control(native: bool, line: str, field: str, status: int) -> None:
    connection = WorldConnection(world(native), "http")
    connection.exchange(request("GET", "/v1/keys/a:s", "", AS_ADMIN))  # enables the fast path
    method, target = line.split()
    reply = connection.exchange(request(method, target, "", AS_ADMIN, field))
    connection.disconnect()
    assert reply.startswith(b"HTTP/1.1 %d" % status)
    assert cache_control(reply) == expected(line, reply)


@pytest.mark.parametrize("native", NATIVE_MODES)
def test_not_modified_repeats_the_metadata_of_the_entry(native: bool) -> None:
    connection = WorldConnection(world(native), "http")
    connection.exchange(request("PUT", "/v1/keys/a:cached?ttl=1h&flags=7", "v", AS_ADMIN))
    reply = connection.exchange(
        request("GET", "/v1/keys/a:cached", "", AS_ADMIN, "If-None-Match: *")
    )
    connection.exchange(request("DELETE", "/v1/keys/a:cached", "", AS_ADMIN))
    connection.disconnect()
    fields = dict(re.findall(rb"\r\nRaftcache-([\w-]+): (\d+)", reply))
    assert reply.startswith(b"HTTP/1.1 304")
    assert fields.keys() == {b"Fencing-Token", b"TTL-Ms", b"Flags"}
    assert 3_500_000 < int(fields[b"TTL-Ms"]) <= 3_600_000
