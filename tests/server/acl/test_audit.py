"""Tests for the audit log, ``ACL LOG`` and their metrics."""

import json
import stat
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from structlog.testing import capture_logs

from raftcache.runtime.logs import BURST
from raftcache.runtime.output import LogFile, drain
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.http.server import METRICS_CACHE_S
from tests.support.acl.code_paths import AS_ADMIN, AS_USER, basic, request, text_login
from tests.support.acl.http import body, http_request, status
from tests.support.acl.oracle import ONLY_A
from tests.support.acl.world import ADMIN_PASSWORD, NATIVE_MODES, PASSWORD, World, WorldConnection
from tests.support.resp.wire import command


class AuditFixture(NamedTuple):
    env: World
    path: Path

    def lines(self) -> list[dict[str, Any]]:
        """Return the audit events written since the last call."""
        drain()
        text = self.path.read_text()
        self.path.write_text("")
        return [json.loads(line) for line in text.splitlines()]


@pytest.fixture(scope="module")
def _audited(tmp_path_factory: pytest.TempPathFactory) -> AuditFixture:
    path = tmp_path_factory.mktemp("audit") / "audit.log"
    env = World(NATIVE_MODES[-1], audit_log=path)
    env.set_user("user", ONLY_A.rules)
    return AuditFixture(env, path)


@pytest.fixture
def audited(_audited: AuditFixture) -> AuditFixture:
    _audited.env.run_as_admin(["ACL", "LOG", "RESET"])
    _audited.lines()
    return _audited


def _session(port: str, password: str) -> bytes:
    """Return a login followed by two writes, the second of which is forbidden."""
    keys = ("own:1", "b:s")
    if port == "http":
        authorization = basic("user", password)
        return b"".join(request("PUT", f"/v1/keys/{key}", "a value", authorization) for key in keys)
    if port == "resp":
        writes = (command("SET", key, "a value") for key in keys)
        return command("AUTH", "user", password) + b"".join(writes)
    writes = (f"set {key} 0 0 7\r\na value\r\n".encode() for key in keys)
    return text_login("user", password) + (b"".join(writes) if password == PASSWORD else b"")


@pytest.mark.parametrize("port", ["http", "resp", "memcached"])
def test_audit_records_logins_failures_and_denials_for_all_protocols(
    audited: AuditFixture, port: str
) -> None:
    for password in ("a guess", PASSWORD):
        WorldConnection(audited.env, port, host="10.2.3.4").exchange(_session(port, password))
    lines = audited.lines()
    assert all(line.pop("time").endswith("Z") for line in lines)
    common = {"node": "n1", "user": "user", "client": "10.2.3.4:50000", "protocol": port}
    denial = {"reason": "key", "object": "b:s", "context": "toplevel"}
    assert lines == [
        {"event": "auth_failure", **common},
        {"event": "login", **common, "method": "password"},
        {"event": "denial", **common, **denial},
    ]
    entries = body(http_request(audited.env, "POST /v1/commands", AS_ADMIN, data='["ACL","LOG"]'))
    recorded = [(each["reason"], each["object"], each["username"]) for each in entries["result"]]
    assert recorded == [("key", "b:s", "user"), ("auth", "AUTH", "user")]
    assert all("addr=10.2.3.4:50000" in each["client-info"] for each in entries["result"])
    assert port == "resp" or f" name={port} " in entries["result"][0]["client-info"]
    audited.env.stage.wait(METRICS_CACHE_S)
    metrics = http_request(audited.env, "GET /metrics", AS_ADMIN).decode()
    assert f'raftcache_acl_denials_total{{protocol="{port}",reason="key"}} 1.0' in metrics


def test_audit_records_user_changes_cluster_changes_and_backups(audited: AuditFixture) -> None:
    env = audited.env
    env.run_as_admin(["ACL", "SETUSER", "new", "on"])
    http_request(env, "POST /v1/commands", AS_ADMIN, data='["ACL","DELUSER","new"]')
    assert status(http_request(env, "POST /v1/cluster/groups/0/transfer", AS_ADMIN)) == 204
    assert status(http_request(env, "POST /v1/cluster/groups/9/transfer", AS_ADMIN)) == 404
    assert status(http_request(env, "POST /v1/backups", AS_ADMIN)) == 200
    changes = [line for line in audited.lines() if line["event"] == "change"]
    assert [(x["protocol"], x["action"], x.get("target") or x["request"]) for x in changes] == [
        ("resp", "acl|setuser", "new"),
        ("http", "acl|deluser", "new"),
        ("http", "cluster|failover", "POST /v1/cluster/groups/0/transfer"),
        ("http", "backup", "POST /v1/backups"),
    ]
    for each in ENDPOINTS:
        if each.method != "GET" and each.path.startswith(("/v1/cluster", "/v1/restore")):
            assert each.audited


def test_audit_records_flush_for_all_protocols(audited: AuditFixture) -> None:
    env = audited.env
    env.run_as_admin(["CONFIG", "SET", "maxmemory-policy", "allkeys-s3fifo"], ["FLUSHDB"])
    for end in ("DISCARD", "EXEC"):
        env.run_as_admin(["MULTI"], ["CONFIG", "SET", "maxmemory-policy", "noeviction"], [end])
    env.run_as_admin(["FLUSHALL"])
    http_request(env, "POST /v1/flush", AS_ADMIN)
    for login in (("user", PASSWORD), ("default", ADMIN_PASSWORD)):
        WorldConnection(env, "memcached").exchange(text_login(*login) + b"flush_all\r\n")
    changes = [line for line in audited.lines() if line["event"] == "change"]
    assert [(line["protocol"], line["action"]) for line in changes] == [
        *(("resp", action) for action in ("config|set", "flushdb", "config|set", "flushall")),
        *((port, "flushall") for port in ("http", "memcached")),
    ]


def test_audit_records_prefix_deletion(audited: AuditFixture) -> None:
    http_request(audited.env, "DELETE /v1/keys?prefix=none:", AS_ADMIN)
    changes = [(x["action"], x["request"]) for x in audited.lines() if x["event"] == "change"]
    assert changes == [("del", "DELETE /v1/keys?prefix=none:")]


def test_audit_records_certificate_login(audited: AuditFixture) -> None:
    audited.env.run_as_admin(["ACL", "SETUSER", "user", "cert=app"])
    client = WorldConnection(audited.env, "resp")
    audited.env.stage.wait(0.01)
    client.connection.on_handshake(("app",))
    assert audited.lines()[-1].items() >= {"user": "user", "method": "certificate"}.items()


def test_audit_contains_no_passwords_or_values(audited: AuditFixture) -> None:
    env = audited.env
    misplaced = "a password in the wrong place"
    env.run_as_admin(["ACL", "SETUSER", "new", ">" + misplaced], ["ACL", "DELUSER", "new"])
    WorldConnection(env, "resp").exchange(command("AUTH", misplaced, "user"))
    WorldConnection(env, "memcached").exchange(text_login("password", "is a value"))
    http_request(env, "GET /ui", basic(misplaced, ""))
    http_request(env, "GET /ui", f"Authorization: Bearer {misplaced}")
    http_request(env, "POST /v1/commands", AS_USER, data='["SET","b:s","a value"]')
    http_request(env, f"POST http://default:{PASSWORD}@a/v1/cluster/groups/1/transfer", AS_ADMIN)
    drain()
    recorded = audited.path.read_text() + str(env.run_as_admin(["ACL", "LOG"]))
    recorded = recorded.replace('"method":"password"', "")
    assert Counter(line["event"] for line in audited.lines())["auth_failure"] == 4
    assert not [x for x in ("password", "value", PASSWORD, ADMIN_PASSWORD) if x in recorded]
    assert stat.S_IMODE(audited.path.stat().st_mode) == 0o600


def test_audit_rate_limits_denials_per_user(audited: AuditFixture) -> None:
    env = audited.env
    env.set_user("flood", ["+@all"])
    flood = WorldConnection(env, "resp")
    flood.exchange(command("AUTH", "flood", PASSWORD) + command("GET", "k" * 900) * (BURST + 200))
    http_request(env, "GET /v1/keys/b:s", AS_USER)
    env.stage.wait(1)
    flood.exchange(command("GET", "k"))
    denials = [line for line in audited.lines() if line["event"] == "denial"]
    assert BURST <= len(denials) < BURST + 10
    assert len(denials) + sum(line.get("suppressed", 0) for line in denials) == BURST + 202
    assert [line["user"] for line in denials[-2:]] == ["user", "flood"]
    assert max(len(line["object"]) for line in denials) == 256


def test_audit_log_uses_at_most_twice_its_size_limit(tmp_path: Path) -> None:
    file = LogFile(tmp_path / "log", 100)
    for number in range(100):
        file.write(f"line {number:04}")
    file.close()
    kept = (tmp_path / "log.old").read_text() + (tmp_path / "log").read_text()
    assert kept.splitlines() == [f"line {number:04}" for number in range(80, 100)]
    assert len([*tmp_path.iterdir()]) == 2


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="requires /dev/full")
def test_audit_write_failure_is_logged_and_ignored() -> None:
    file = LogFile(Path("/dev/full"), 100)
    with capture_logs() as logged:
        file.write("a line")
        file.close()
    assert [each["event"] for each in logged] == ["failed to write to log file"]
