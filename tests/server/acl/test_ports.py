"""Tests for ACL users over HTTP and memcached."""

import re
from typing import Any

import pytest

from raftcache.config.limits import Limits
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.openapi import build_document
from raftcache.server.http.query import Query
from tests.support.acl import calls
from tests.support.acl.code_paths import (
    AS_ADMIN,
    AS_USER,
    Attempt,
    basic,
    frame,
    request,
    run_attempt,
    sasl,
    text_login,
)
from tests.support.acl.http import body, http_request, status
from tests.support.acl.oracle import ONLY_A, ModelPermissions
from tests.support.acl.world import NATIVE_MODES, PASSWORD, Key, World, WorldConnection, world
from tests.support.docs.pages import read


@pytest.fixture
def env() -> World:
    found = world(NATIVE_MODES[-1])
    found.set_user("user", ONLY_A.rules)
    return found


# -- HTTP


def test_http_unauthenticated_is_401_and_unauthorized_is_403(env: World) -> None:
    for fields in ((), (basic("user", "wrong"),), (basic("nobody", PASSWORD),)):
        reply = http_request(env, "GET /v1/keys/a:s", *fields)
        assert (status(reply), body(reply)["type"]) == (401, "urn:raftcache:problem:unauthorized")
        assert b"WWW-Authenticate: Basic " in reply
    assert b'error="invalid_token"' in http_request(
        env, "GET /v1/keys/a:s", "Authorization: Bearer x"
    )
    assert status(http_request(env, "GET /v1/keys/a:s", AS_USER)) == 200
    for line, data in (("GET /v1/keys/b:s", ""), ("POST /v1/commands", '["GET","b:s"]')):
        reply = http_request(env, line, AS_USER, data=data)
        assert (status(reply), body(reply)["type"]) == (403, "urn:raftcache:problem:forbidden")
    assert "'b:s' key" in body(http_request(env, "GET /v1/keys/b:s", AS_USER))["detail"]


def test_slow_hashed_password_works_for_http_and_memcached(env: World) -> None:
    env.run_as_admin(["ACL", "SETUSER", "slow", "reset", "on", ">a:b c", "+get", "~a:*"])
    assert status(http_request(env, "GET /v1/keys/a:s", "Authorization: Bearer slow:a:b c")) == 200
    assert (
        WorldConnection(env, "memcached", "n2").exchange(text_login("slow", "a:b c"))
        == b"STORED\r\n"
    )
    env.run_as_admin(["ACL", "DELUSER", "slow"])


def test_certificate_authenticates_unless_request_names_a_user(env: World) -> None:
    env.run_as_admin(["ACL", "SETUSER", "user", "cert=app.example.com"])
    http = WorldConnection(env, "http")
    memcached = WorldConnection(env, "memcached")
    env.stage.wait(0.01)
    for client in (http, memcached):
        client.connection.on_handshake(("app.example.com",))
    cases = [("a:s",), ("b:s",), ("b:s", AS_ADMIN), ("b:s",), ("a:s", basic("user", "wrong"))]
    replies = [
        http.exchange(request("GET", f"/v1/keys/{key}", "", *headers)) for key, *headers in cases
    ]
    assert [*map(status, replies)] == [200, 403, 200, 403, 401]
    assert memcached.exchange(b"get a:s\r\n").startswith(b"VALUE")
    assert memcached.exchange(b"get b:s\r\n").startswith(b"CLIENT_ERROR NOPERM")


def test_http_authenticates_each_request_on_a_connection(env: World) -> None:
    """A proxy sends the requests of several users over one connection."""
    client = WorldConnection(env, "http")
    authorizations = [AS_ADMIN, AS_ADMIN, AS_USER, AS_USER, AS_ADMIN]
    replies = [client.exchange(request("GET", "/v1/keys/b:s", "", each)) for each in authorizations]
    assert [*map(status, replies)] == [200, 200, 403, 403, 200]
    assert status(client.exchange(request("GET", "/v1/keys/b:s", ""))) == 401


@pytest.mark.parametrize("change", ["SETUSER gone off", "SETUSER gone resetpass", "DELUSER gone"])
def test_http_rejects_next_request_of_removed_user(env: World, change: str) -> None:
    env.run_as_admin(["ACL", "SETUSER", "gone", "reset", "on", "nopass", "+@all", "~*"])
    client = WorldConnection(env, "http")
    data = request("GET", "/v1/keys/a:s", "", basic("gone", "x"))
    assert [status(client.exchange(data)) for _ in range(2)] == [200, 200]
    env.run_as_admin(["ACL", *change.split()])
    assert status(client.exchange(data)) == 401
    assert status(client.exchange(request("GET", "/v1/keys/a:s", "", AS_USER))) == 200


def test_idempotency_key_is_scoped_to_user(env: World) -> None:
    key = "Idempotency-Key: the-same"
    batch = '[{"op":"incr","key":"own:n"}]'
    env.run_as_admin(["DEL", "own:n"])
    order = (AS_ADMIN, AS_USER, AS_ADMIN, AS_USER)
    replies = [http_request(env, "POST /v1/keys/own:n/incr", each, key) for each in order]
    assert [body(each)["value"] for each in replies] == [1, 2, 1, 2]
    replies = [http_request(env, "POST /v1/batch", each, key, data=batch) for each in order]
    assert [body(each)["results"][0]["counter"] for each in replies] == [3, 4, 3, 4]


def test_idempotency_key_is_scoped_to_user_on_a_shared_connection(env: World) -> None:
    """The first request of each user takes the Python path, and the second the fast path."""
    env.run_as_admin(["DEL", "own:n"])
    client = WorldConnection(env, "http")
    values = []
    for login in (AS_ADMIN, AS_ADMIN, AS_USER, AS_USER) * 2:
        incr = request("POST", "/v1/keys/own:n/incr", "", login, "Idempotency-Key: shared")
        values.append(body(client.exchange(incr))["value"])
    assert values == [1, 1, 2, 2] * 2


def test_key_listing_contains_only_visible_keys(env: World) -> None:
    keys = []
    cursor = ""
    while cursor is not None:
        page = body(http_request(env, f"GET /v1/keys?limit=2&cursor={cursor}", AS_USER))
        keys = keys + page["keys"]
        cursor = page["cursor"]
    assert {key.partition(":")[0] for key in keys} == {"a", "own"}
    assert sum(key.startswith("a:") for key in keys) == 9


@pytest.mark.parametrize(
    ("line", "data"),
    [
        ("POST /v1/commands", '{"atomic":true,"commands":[["DEL","a:s"]]}'),
        ("POST /v1/batch", '{"atomic":true,"operations":[{"op":"delete","key":"a:s"}]}'),
        ("POST /v1/batch", '[{"op":"delete","key":"a:s"},{"op":"get","key":"b:s"}]'),
    ],
)
def test_forbidden_request_is_not_partially_applied(env: World, line: str, data: str) -> None:
    env.set_user("user", ONLY_A._replace(denied=frozenset({"multi"})).rules)
    assert status(http_request(env, line, AS_USER, data=data)) == 403
    assert env.changed() == []


def test_metrics_user_can_only_scrape_metrics(env: World) -> None:
    class Scraper(ModelPermissions):
        rules = ["+metrics"]  # noqa: RUF012

    succeeded = [
        call
        for port, code_path, table in (
            ("http", "bearer", calls.HTTP),
            ("memcached", "alone", calls.MEMCACHED),
        )
        for call in table
        if not run_attempt(env, Scraper(), Attempt(port, call, code_path)).failed
    ]
    assert succeeded == [
        "GET /metrics",
        "GET /",
        "GET /healthz",
        "GET /readyz?replicated=false&compared=false&fast=false",
        "version",
        "mn",
        "verbosity 1",
    ]


def test_endpoint_declaration_requires_acl_command() -> None:
    async def handler(request: object, query: Query) -> Any: ...

    with pytest.raises(TypeError, match="acl_command"):
        Endpoint("new", "GET", "/new", handler, responses={})  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="not a registered command"):
        Endpoint("new", "GET", "/new", handler, acl_command="misspelled", responses={})
    assert {each.path for each in ENDPOINTS if not each.requires_auth} == {"/healthz", "/readyz"}


def test_docs_list_acl_command_of_each_endpoint() -> None:
    paths = build_document(Limits(), has_auth=True)["paths"]
    page = read("docs/reference/http-api.md")
    for each in (x for x in ENDPOINTS if x.acl_command and not x.path.startswith("/docs/")):
        operation = paths[each.path][each.method.lower()]
        assert operation["x-acl-command"] == each.acl_command
        assert {"401", "403"} <= operation["responses"].keys()
        assert f"ACL rule: `+{each.acl_command}`" in page


# -- memcached


def test_read_only_user_cannot_take_refresh_lease(env: World) -> None:
    env.set_user("user", ["+@all", "%R~a:*"])
    reader = WorldConnection(env, "memcached")
    data = b"mg a:s R99999999\r\n"
    assert reader.exchange(text_login("user", PASSWORD) + data) == b"STORED\r\nHD Z\r\n"
    assert status(http_request(env, "GET /v1/keys/a:s?recache=999d", AS_USER)) == 403
    env.set_user("user", ONLY_A.rules)
    assert reader.exchange(data) == b"HD W\r\n"
    env.restore([Key(0, "a", "s")])


def test_memcached_denial_keeps_connection_open(env: World) -> None:
    client = WorldConnection(env, "memcached")
    reply = client.exchange(
        text_login("user", PASSWORD) + b"set b:s 0 0 4\r\nquit\r\nget a:none\r\n"
    )
    assert reply == b"STORED\r\nCLIENT_ERROR NOPERM No permissions to access a key\r\nEND\r\n"
    denial = client.exchange(frame(0x09, b"b:s"))  # a quiet get
    assert (denial[6:8], denial[24:]) == (b"\0\x20", b"NOPERM No permissions to access a key")


def test_sasl_selects_user_when_default_has_no_password() -> None:
    env = World(NATIVE_MODES[-1])
    env.run_as_admin(["ACL", "SETUSER", "default", "nopass"])
    env.set_user("user", ONLY_A.rules)
    client = WorldConnection(env, "memcached")
    assert client.exchange(b"get b:s\r\n").startswith(b"VALUE")
    assert client.exchange(frame(0x20)).endswith(b"PLAIN")
    assert client.exchange(sasl("user", "wrong")).endswith(b"Auth failure.")
    assert client.exchange(sasl("user", PASSWORD) + b"get b:s\r\n").endswith(b"access a key\r\n")
    authorizations = [(), (AS_USER,), (basic("user", "wrong"),), (basic("deleted", PASSWORD),)]
    assert [status(http_request(env, "GET /v1/keys/b:s", *each)) for each in authorizations] == [
        200,
        403,
        401,
        401,
    ]


# -- all ports


def test_login_of_a_deleted_user_is_rejected_on_an_open_cluster() -> None:
    env = World(NATIVE_MODES[-1])
    env.run_as_admin(["ACL", "SETUSER", "default", "nopass"])
    env.set_user("user", ONLY_A.rules)
    bearer = f"Authorization: Bearer user:{PASSWORD}"
    for other_users_exist in (True, False):
        env.run_as_admin(["ACL", "SETUSER" if other_users_exist else "DELUSER", "other"])
        env.run_as_admin(["ACL", "DELUSER", "user"])
        for field in (AS_USER, bearer):
            assert status(http_request(env, "GET /v1/keys/a:s", field)) == 401
        for field in (basic("default", "any"), basic("", "any"), "Authorization: Bearer opaque"):
            assert status(http_request(env, "GET /v1/keys/a:s", field)) == 200
        assert (
            WorldConnection(env, "memcached")
            .exchange(sasl("user", PASSWORD))
            .endswith(b"Auth failure.")
        )
        assert (
            WorldConnection(env, "memcached")
            .exchange(sasl("default", "any"))
            .endswith(b"Authenticated")
        )
    assert status(http_request(env, "GET /v1/keys/a:s", "Authorization: Negotiate abc")) == 200


def test_node_with_stale_acls_serves_no_keys_on_any_protocol() -> None:
    env = World(NATIVE_MODES[-1])
    env.set_user("user", ONLY_A.rules)
    http = WorldConnection(env, "http", "n3")
    memcached = WorldConnection(env, "memcached", "n3")
    stale = request("GET", "/v1/keys/a:s?consistency=stale", "", AS_USER)
    env.stage.wait(0.3)  # until n3 has applied the write of the key
    assert status(http.exchange(stale)) == 200
    assert b"VALUE" in memcached.exchange(text_login("user", PASSWORD) + b"get a:s\r\n")
    env.stage.isolate("n3")
    env.stage.wait(6)
    assert status(http.exchange(stale)) == 503
    assert (
        status(http.exchange(request("GET", "/v1/keys/a:s?consistency=stale", "", AS_ADMIN))) == 503
    )
    assert status(http.exchange(request("GET", "/metrics", "", AS_ADMIN))) == 200
    assert re.match(
        rb"SERVER_ERROR cluster unavailable.*\nVERSION",
        memcached.exchange(b"get a:s\r\nversion\r\n"),
    )
    env.stage.cluster.network.heal()
    env.stage.wait(3)
    assert status(http.exchange(stale)) == 200
    assert b"VALUE" in memcached.exchange(b"get a:s\r\n")


# -- key prefixes


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (["%W~none:*"], 200),
        (["~n*e:*"], 200),
        (["(+del ~none*)"], 200),
        (["%R~none:*"], 403),
        (["~none:x*"], 403),
        (["~none:"], 403),
        (["~*:"], 403),
        (["~none[:*"], 403),
        (["~none:*", "-scan"], 403),
        (["~none:*", "db=1"], 403),
    ],
)
def test_prefix_deletion_requires_permission_on_whole_prefix(
    env: World, rules: list[str], expected: int
) -> None:
    env.set_user("user", ["+@all", *rules])
    assert status(http_request(env, "DELETE /v1/keys?prefix=none:", AS_USER)) == expected


@pytest.mark.parametrize("flag", ["values", "metadata"])
def test_listing_with_values_omits_keys_that_get_denies(env: World, flag: str) -> None:
    env.set_user("user", ["+@all", "%R~a:s", "%W~a:n", "(+scan ~b:*)"])
    page = body(http_request(env, f"GET /v1/keys?{flag}=true", AS_USER))
    assert page["keys"] == [entry["key"] for entry in page["entries"]] == ["a:s"]
    env.set_user("user", ["+@all", "-get", "~*"])
    assert status(http_request(env, f"GET /v1/keys?{flag}=true", AS_USER)) == 403
