"""The audit log, ``ACL LOG`` and their metrics."""

from __future__ import annotations

import json
import stat
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from structlog.testing import capture_logs

from raftcache.runtime.logs import BURST, LogFile
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.http.server import METRICS_CACHE_S
from tests.support.acl.code_paths import AS_ADMIN, AS_USER, basic, request, text_login
from tests.support.acl.http import ask, body, status
from tests.support.acl.oracle import ONLY_A
from tests.support.acl.world import ADMIN_PASSWORD, IN_C, PASSWORD, Visitor, World
from tests.support.resp.wire import command


class Audited(NamedTuple):
    there: World
    path: Path

    def lines(self) -> list[dict[str, Any]]:
        """Those since the last call."""
        text = self.path.read_text()
        self.path.write_text("")
        return [json.loads(line) for line in text.splitlines()]


@pytest.fixture(scope="module")
def _audited(tmp_path_factory: pytest.TempPathFactory) -> Audited:
    path = tmp_path_factory.mktemp("audit") / "audit.log"
    there = World(IN_C[-1], audit_log=path)
    there.set_user("user", ONLY_A.rules)
    return Audited(there, path)


@pytest.fixture
def audited(_audited: Audited) -> Audited:
    _audited.there.do(["ACL", "LOG", "RESET"])
    _audited.lines()
    return _audited


def _session(port: str, password: str) -> bytes:
    """A login, and two writes of which the second is forbidden."""
    keys = ("own:1", "b:s")
    if port == "http":
        said = basic("user", password)
        return b"".join(request("PUT", f"/v1/keys/{key}", "a value", said) for key in keys)
    if port == "resp":
        writes = (command("SET", key, "a value") for key in keys)
        return command("AUTH", "user", password) + b"".join(writes)
    writes = (f"set {key} 0 0 7\r\na value\r\n".encode() for key in keys)
    return text_login("user", password) + (b"".join(writes) if password == PASSWORD else b"")


@pytest.mark.parametrize("port", ["http", "resp", "memcached"])
def test_logins_failures_and_refusals_are_noted_at_every_port(audited: Audited, port: str) -> None:
    for password in ("a guess", PASSWORD):
        Visitor(audited.there, port, host="10.2.3.4").ask(_session(port, password))
    lines = audited.lines()
    assert all(line.pop("time").endswith("Z") for line in lines)
    who = {"node": "n1", "user": "user", "client": "10.2.3.4:50000", "protocol": port}
    refusal = {"reason": "key", "object": "b:s", "context": "toplevel"}
    assert lines == [
        {"event": "failure", **who},
        {"event": "login", **who, "by": "password"},
        {"event": "refusal", **who, **refusal},
    ]
    entries = body(ask(audited.there, "POST /v1/commands", AS_ADMIN, data='["ACL","LOG"]'))
    told = [(each["reason"], each["object"], each["username"]) for each in entries["result"]]
    assert told == [("key", "b:s", "user"), ("auth", "AUTH", "user")]
    assert all("addr=10.2.3.4:50000" in each["client-info"] for each in entries["result"])
    assert port == "resp" or f" name={port} " in entries["result"][0]["client-info"]
    audited.there.stage.wait(METRICS_CACHE_S)
    metrics = ask(audited.there, "GET /metrics", AS_ADMIN).decode()
    assert f'raftcache_refusals_total{{front_end="{port}",reason="key"}} 1.0' in metrics


def test_changes_of_users_and_of_the_cluster_and_backups_are_noted(audited: Audited) -> None:
    there = audited.there
    there.do(["ACL", "SETUSER", "new", "on"])
    ask(there, "POST /v1/commands", AS_ADMIN, data='["ACL","DELUSER","new"]')
    assert status(ask(there, "POST /v1/cluster/groups/0/transfer", AS_ADMIN)) == 204
    assert status(ask(there, "POST /v1/cluster/groups/9/transfer", AS_ADMIN)) == 404
    assert status(ask(there, "POST /v1/backups", AS_ADMIN)) == 200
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


def test_a_flush_is_noted_at_every_port(audited: Audited) -> None:
    there = audited.there
    there.do(["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"], ["FLUSHDB"])
    there.do(["MULTI"], ["CONFIG", "SET", "maxmemory-policy", "noeviction"], ["EXEC"])  # refused
    there.do(["FLUSHALL"])
    ask(there, "POST /v1/flush", AS_ADMIN)
    for login in (("user", PASSWORD), ("default", ADMIN_PASSWORD)):
        Visitor(there, "memcached").ask(text_login(*login) + b"flush_all\r\n")
    changes = [line for line in audited.lines() if line["event"] == "change"]
    assert [(line["protocol"], line["action"]) for line in changes] == [
        *(("resp", action) for action in ("config|set", "flushdb", "flushall")),
        *((port, "flushall") for port in ("http", "memcached")),
    ]


def test_a_login_by_a_certificate_is_noted(audited: Audited) -> None:
    audited.there.do(["ACL", "SETUSER", "user", "cert=app"])
    visitor = Visitor(audited.there, "resp")
    audited.there.stage.wait(0.01)
    visitor.connection.on_handshake(("app",))
    assert audited.lines()[-1].items() >= {"user": "user", "by": "certificate"}.items()


def test_the_audit_has_no_password_and_no_value(audited: Audited) -> None:
    there, slip = audited.there, "a password in the wrong place"
    there.do(["ACL", "SETUSER", "new", ">" + slip], ["ACL", "DELUSER", "new"])
    Visitor(there, "resp").ask(command("AUTH", slip, "user"))
    Visitor(there, "memcached").ask(text_login("password", "is a value"))
    ask(there, "GET /ui", basic(slip, ""))
    ask(there, "GET /ui", f"Authorization: Bearer {slip}")
    ask(there, "POST /v1/commands", AS_USER, data='["SET","b:s","a value"]')
    ask(there, f"POST http://default:{PASSWORD}@a/v1/cluster/groups/1/transfer", AS_ADMIN)
    told = audited.path.read_text() + str(there.do(["ACL", "LOG"]))
    told = told.replace('"by":"password"', "")
    assert Counter(line["event"] for line in audited.lines())["failure"] == 4
    assert not [x for x in ("password", "value", PASSWORD, ADMIN_PASSWORD) if x in told]
    assert stat.S_IMODE(audited.path.stat().st_mode) == 0o600


def test_a_flood_of_refusals_is_bounded_and_keeps_no_other_line_out(audited: Audited) -> None:
    there = audited.there
    there.set_user("flood", ["+@all"])
    flood = Visitor(there, "resp")
    flood.ask(command("AUTH", "flood", PASSWORD) + command("GET", "k" * 900) * (BURST + 200))
    ask(there, "GET /v1/keys/b:s", AS_USER)
    there.stage.wait(1)
    flood.ask(command("GET", "k"))
    refusals = [line for line in audited.lines() if line["event"] == "refusal"]
    assert BURST <= len(refusals) < BURST + 10
    assert len(refusals) + sum(line.get("left_out", 0) for line in refusals) == BURST + 202
    assert [line["user"] for line in refusals[-2:]] == ["user", "flood"]
    assert max(len(line["object"]) for line in refusals) == 256


def test_the_audit_log_takes_at_most_twice_its_size(tmp_path: Path) -> None:
    file = LogFile(tmp_path / "log", 100)
    for number in range(100):
        file.write(f"line {number:04}")
    file.close()
    kept = (tmp_path / "log.1").read_text() + (tmp_path / "log").read_text()
    assert kept.splitlines() == [f"line {number:04}" for number in range(80, 100)]
    assert len([*tmp_path.iterdir()]) == 2


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no /dev/full")
def test_a_line_that_cannot_be_written_is_logged_and_stops_nothing() -> None:
    file = LogFile(Path("/dev/full"), 100)
    with capture_logs() as logged:
        file.write("a line")
    file.close()
    assert [each["event"] for each in logged] == ["line not written"]
