"""Tests of the key commands: binary safety, failover and exit statuses."""

import json
import os
from pathlib import Path
from urllib.parse import unquote_to_bytes

import pytest

from raftcache.cli import build
from tests.support.cli.runner import PYTHON, raftcache, terminal
from tests.support.cli.stub import StubFactory

pytestmark = pytest.mark.integration

KEYS = "/v1/keys/"
ETAG = {"ETag": '"17"'}
BRIEFLY = ("--timeout", "300ms")


def problem(detail: str, kind: str = "other") -> bytes:
    return json.dumps({"type": f"urn:raftcache:problem:{kind}", "detail": detail}).encode()


MISS = problem("none", "key-not-found")


def test_get_writes_value_verbatim(stub: StubFactory) -> None:
    value = bytes(range(256)) + b"\r\n"
    result = raftcache("get", "k", "--url", stub(200, value, **ETAG).url)
    assert (result.returncode, result.stdout) == (0, value)


def test_get_missing_key_exits_1_silently(stub: StubFactory) -> None:
    result = raftcache("get", "k", "--url", stub(404, MISS).url)
    assert (result.returncode, result.stdout, result.stderr) == (1, b"", b"")


def test_get_ends_if_type_keeps_changing(stub: StubFactory) -> None:
    node = stub()
    hash_ = problem("", "wrong-type")
    string = b'{"result":"string"}'

    def change_type(target: str) -> None:
        node.status, node.body = (409, hash_) if KEYS in target else (200, string)

    node.before_response = change_type
    result = raftcache("get", "k", "--url", node.url, "--timeout", "2s")
    assert result.returncode == 1 and b"type changed" in result.stderr


@pytest.mark.parametrize("key", [b"a/b c?d#e%", "grün".encode(), b"\xff\xfe", b"..", b"{tag}x"])
def test_key_argument_is_binary_safe(stub: StubFactory, key: bytes) -> None:
    node = stub(200)
    raftcache("get", key, "--url", node.url)
    path = node.requests[0].target.partition("?")[0]
    assert unquote_to_bytes(path.removeprefix(KEYS)) == key
    assert path.count("/") == KEYS.count("/") and ".." not in path


def test_set_sends_value_and_prints_version(stub: StubFactory) -> None:
    node = stub(201, ETag='"17"')
    result = raftcache("set", "k", b"v\xff", "--ttl", "30s", "--url", node.url)
    assert (result.returncode, result.stdout) == (0, b"17\n")
    request = node.requests[0]
    assert (request.method, request.body) == ("PUT", b"v\xff")
    assert "ttl=30000ms" in request.target


def test_set_reads_value_from_stdin(stub: StubFactory) -> None:
    node = stub(200)
    raftcache("set", "k", "-", "--url", node.url, stdin=b"\x00binary\n")
    assert node.requests[0].body == b"\x00binary\n"


def test_set_reads_value_from_file(stub: StubFactory, tmp_path: Path) -> None:
    (tmp_path / "value").write_bytes(b"\x01\x02")
    node = stub(200)
    raftcache("set", "k", f"@{tmp_path / 'value'}", "--url", node.url)
    raftcache("set", "k", "@@home", "--url", node.url)
    assert [request.body for request in node.requests] == [b"\x01\x02", b"@home"]


def test_condition_flags_set_precondition_headers(stub: StubFactory) -> None:
    node = stub(200)
    raftcache("set", "k", "v", "--if-absent", "--url", node.url)
    raftcache("set", "k", "v", "--if-version", "17", "--url", node.url)
    raftcache("del", "k", "--if-version", "18", "--url", node.url)
    first, second, third = (request.headers for request in node.requests)
    assert first["If-None-Match"] == "*"
    assert second["If-Match"] == '"17"'
    assert third["If-Match"] == '"18"'


def test_failed_precondition_exits_1_with_reason(stub: StubFactory) -> None:
    result = raftcache("set", "k", "v", "--url", stub(412, problem("it changed")).url)
    assert (result.returncode, result.stderr) == (1, b"raftcache: it changed\n")


def test_incr_prints_new_value(stub: StubFactory) -> None:
    node = stub(200, b'{"value":-2,"version":9}')
    result = raftcache("incr", "k", "--by=-3", "--url", node.url)
    assert (result.returncode, result.stdout) == (0, b"-2\n")
    assert node.requests[0].target.startswith(f"{KEYS}k/incr?by=-3&")


def test_incr_beyond_bound_reports_the_counter(stub: StubFactory) -> None:
    document = json.loads(problem("rejected", "out-of-bounds")) | {"value": 3, "ttl_ms": 1500}
    node = stub(409, json.dumps(document).encode())
    result = raftcache("incr", "k", "--min=-1", "--max", "3", "--url", node.url)
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"The counter is 3, and expires in 1.500s." in result.stderr
    assert node.requests[0].target.startswith(f"{KEYS}k/incr?by=1&min=-1&max=3&")


def test_ttl_output_is_valid_expire_input(stub: StubFactory) -> None:
    persistent = stub(200, **ETAG)
    expiring = stub(200, **ETAG, **{"Raftcache-TTL-Ms": "29874"})
    assert raftcache("ttl", "k", "--url", persistent.url).stdout == b"never\n"
    assert raftcache("ttl", "k", "--url", expiring.url).stdout == b"29.874s\n"
    assert raftcache("ttl", "k", "--url", stub(404, MISS).url).returncode == 1
    node = stub(200, b'{"version":7,"ttl_ms":null}')
    assert raftcache("expire", "k", "never", "--url", node.url).stdout == b"7\n"
    raftcache("expire", "k", "29.874s", "--url", node.url)
    assert [request.target.split("&")[0] for request in node.requests] == [
        f"{KEYS}k/expire?ttl=never",
        f"{KEYS}k/expire?ttl=29874ms",
    ]


def test_keys_prints_binary_keys_verbatim(stub: StubFactory) -> None:
    page = b'{"keys":["gr\\u00fcn","a\\nb"],"keys_base64":["//4="],"cursor":null}'
    node = stub(200, page)
    result = raftcache("keys", b"a +*\xff", "--null", "--url", node.url)
    assert result.stdout == "a\nb\0grün\0".encode() + b"\xff\xfe\0"
    assert "prefix=a%20%2B%2A%FF&" in node.requests[0].target


def test_keys_warns_that_prefix_is_not_a_pattern(stub: StubFactory) -> None:
    empty = stub(200, b'{"keys":[],"keys_base64":[],"cursor":null}')
    assert b"not a pattern" in raftcache("keys", "user:*", "--url", empty.url).stderr
    assert raftcache("keys", "user:", "--url", empty.url).stderr == b""


def test_flush_does_not_prompt_without_terminal(stub: StubFactory) -> None:
    node = stub(204)
    assert raftcache("flush", "--url", node.url).returncode == 0
    assert [(request.method, request.target.split("?")[0]) for request in node.requests] == [
        ("POST", "/v1/flush")
    ]


@pytest.mark.parametrize(("typed", "flushed"), [(b"n\n", 0), (b"y\n", 1)])
def test_flush_prompts_on_terminal(stub: StubFactory, typed: bytes, flushed: int) -> None:
    node = stub(200, b'{"cluster":"shop"}')
    with terminal(PYTHON, "-m", "raftcache", "flush", "--url", node.url) as (pid, output):
        output.until(b"[y/N]")
        assert b"Delete all keys in cluster 'shop'?" in output.text
        output.send(typed)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1 - flushed
    assert sum(request.target.startswith("/v1/flush") for request in node.requests) == flushed


def test_flush_yes_skips_prompt(stub: StubFactory) -> None:
    node = stub(204)
    command = (PYTHON, "-m", "raftcache", "flush", "--yes", "--url", node.url)
    with terminal(*command) as (pid, _):
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert len(node.requests) == 1


def test_key_command_help_includes_example() -> None:
    commands = {each.name: each.help or "" for each in build(None).registered_commands}
    for name in ("get", "set", "del", "incr", "ttl", "expire", "keys", "flush"):
        assert f"Example: raftcache {name} " in commands[name]


def test_unreachable_node_is_skipped(stub: StubFactory, dead_url: str) -> None:
    node = stub(200, b"v", **ETAG)
    result = raftcache("get", "k", RAFTCACHE_URLS=f"{dead_url},{node.url}")
    assert (result.returncode, result.stdout) == (0, b"v")


def test_unapplied_write_is_retried_on_next_node(stub: StubFactory) -> None:
    first, second = stub(503, problem("no leader")), stub(201, ETag='"1"')
    result = raftcache("set", "k", "v", "--url", first.url, "--url", second.url)
    assert result.returncode == 0
    assert (len(first.requests), len(second.requests)) == (1, 1)


def test_write_without_response_is_retried_with_same_idempotency_key(stub: StubFactory) -> None:
    first, second = stub(0), stub(200, b'{"value":1,"version":9}')
    assert raftcache("incr", "k", "--url", first.url, "--url", second.url).stdout == b"1\n"
    (lost,) = first.requests
    (retry,) = second.requests
    assert lost.headers["Idempotency-Key"] == retry.headers["Idempotency-Key"]


def test_write_without_any_response_exits_4(stub: StubFactory) -> None:
    result = raftcache("incr", "k", "--url", stub(0).url, *BRIEFLY)
    assert result.returncode == 4
    assert b"may or may not have been applied" in result.stderr


def test_read_without_response_is_retried_on_next_node(stub: StubFactory) -> None:
    first, second = stub(0), stub(200, b"v", **ETAG)
    assert raftcache("get", "k", "--url", first.url, "--url", second.url).stdout == b"v"


@pytest.mark.parametrize(("status", "exit_code"), [(500, 4), (502, 4), (504, 4), (507, 3)])
def test_server_error_exits_4_unless_nothing_was_applied(
    stub: StubFactory, status: int, exit_code: int
) -> None:
    node = stub(status, problem("server error"))
    assert raftcache("del", "k", "--url", node.url, *BRIEFLY).returncode == exit_code


def test_no_reachable_node_exits_3_and_lists_urls(dead_url: str) -> None:
    result = raftcache("del", "k", "--url", dead_url)
    assert result.returncode == 3
    assert dead_url in result.stderr.decode()


@pytest.mark.parametrize(
    "arguments", [("get", "k"), ("set", "k", "v"), ("status",), ("bench", "--protocol", "http")]
)
def test_commands_suggest_demo_when_no_cluster_is_running(
    arguments: tuple[str, ...], dead_url: str
) -> None:
    result = raftcache(*arguments, RAFTCACHE_URLS=dead_url)
    lines = result.stderr.decode().splitlines()
    assert result.returncode == 3
    assert dead_url.partition("://")[2] in lines[0]
    assert "Specify a running node with --" in lines[-1] and "`raftcache demo`" in lines[-1]
    assert all(line.startswith("raftcache") for line in lines)


def test_unready_node_does_not_trigger_demo_hint(stub: StubFactory) -> None:
    result = raftcache("get", "k", "--url", stub(503, problem("later")).url, *BRIEFLY)
    assert (result.returncode, result.stderr.count(b"\n")) == (3, 1)


def test_password_is_read_only_from_environment(stub: StubFactory, tmp_path: Path) -> None:
    node = stub(401, problem("curl -u", "unauthorized"))
    missing = raftcache("get", "k", "--url", node.url)
    assert b"set RAFTCACHE_PASSWORD" in missing.stderr
    wrong = raftcache("get", "k", "--url", node.url, RAFTCACHE_PASSWORD="x")
    assert b"authentication failed: invalid RAFTCACHE_PASSWORD" in wrong.stderr
    (file := tmp_path / "password").write_text("x\n")
    wrong = raftcache("get", "k", "--url", node.url, RAFTCACHE_PASSWORD_FILE=str(file))
    assert f"invalid password in {file}" in wrong.stderr.decode()
    file.write_text("\n")
    empty = raftcache("get", "k", "--url", node.url, RAFTCACHE_PASSWORD_FILE=str(file))
    assert f"{file} is empty" in empty.stderr.decode()
    output = raftcache("get", "k", "--url", node.url.replace("//", "//default:sesame@"))
    assert output.returncode == 2
    assert b"RAFTCACHE_PASSWORD" in output.stderr and b"sesame" not in output.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ("get",),
        ("get", "k", "--url", "ftp://x"),
        ("get", "k", "--timeout", "soon"),
        ("set", "k", "@/does/not/exist"),
        ("set", "k", "v", "--if-absent", "--if-version", "1"),
        ("incr", "k", "--by", "one"),
        ("expire", "k", "0s"),
        ("set", "k", "v", "--ttl", "soon"),
        ("nonsense",),
    ],
)
def test_usage_error_exits_2_without_traceback(arguments: tuple[str, ...]) -> None:
    result = raftcache(*arguments)
    assert result.returncode == 2
    assert result.stderr
    assert b"Traceback" not in result.stderr


def test_del_with_prefix_prints_count(stub: StubFactory) -> None:
    node = stub(200, b'{"deleted":7}')
    assert raftcache("del", "--prefix", "a b", "--url", node.url).stdout == b"7\n"
    assert [(x.method, x.target) for x in node.requests] == [("DELETE", "/v1/keys?prefix=a%20b")]


def test_key_command_does_not_import_the_server(stub: StubFactory) -> None:
    result = raftcache("get", "k", "--url", stub(200).url, PYTHONPROFILEIMPORTTIME="1")
    imported = {line.rpartition(b"|")[2].strip() for line in result.stderr.splitlines()}
    assert b"typer" in imported
    assert imported.isdisjoint({b"aiohttp", b"raftcache.config", b"raftcache.raft"})
