"""The commands that a script calls share one limit on work and one on elapsed time."""

from __future__ import annotations

from typing import Any

import pytest

from raftcache.cache.engine.fiber import wait
from raftcache.cache.errors import LimitError
from raftcache.compat.redis.scripting.executor import ScriptCommands
from raftcache.compat.redis.scripting.time_limit import TimeLimit
from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

LOOP = "redis.call('SET', 'partial', 1) for i = 1, 1000 do redis.pcall(unpack(ARGV)) end"


def test_commands_of_a_script_share_one_work_limit() -> None:
    limits: dict[str, Any] = {
        "max_value_bytes": 2**17,
        "max_work_bytes": 2**22,
        "max_work_steps": 50_000,
    }
    client = Client(Stage(durable=False, size=1, groups=1, **limits), "n1")
    client.pipeline(("SET", "s", bytes(2**17)), ("SADD", "a", *map(str, range(500))))
    for line in ("SUNIONSTORE d a a", "BITCOUNT s", "BITPOS s 1", "GET s", "GETRANGE s 1 -1"):
        reply, exists = client.pipeline(("EVAL", LOOP, "0", *line.split()), ("EXISTS", "partial"))
        assert b"(max_work_" in reply and exists == b":0\r\n", line


def slow_client(monkeypatch: pytest.MonkeyPatch, call_s: float, **settings: Any) -> Client:
    """Return a client of a node on which each command of a script takes ``call_s`` seconds."""
    stage, call = Stage(durable=False, size=1, groups=1, max_command_time=0.5), ScriptCommands.call

    def call_slowly(self: ScriptCommands, version: int, args: list[bytes]) -> bytes:
        wait(lambda finish: stage.node().runtime.call_later(call_s, finish, None))
        return call(self, version, args)

    monkeypatch.setattr(ScriptCommands, "call", call_slowly)
    return Client(stage, "n1", front_end(stage, "n1", limits=Limits(**settings)))


def test_script_is_aborted_after_the_longest_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    client = slow_client(monkeypatch, 0.005, default_timeout=1.0, max_command_time=0.5)
    assert client.pipeline(("EVAL", LOOP, "0", "GET", "k"))[0].startswith(b"-")
    client._stage.wait(0.5)
    assert client.pipeline(("SET", "k", "v"), ("EXISTS", "partial")) == [b"+OK\r\n", b":0\r\n"]


def test_time_limit_ends_only_scripts_without_enough_data(monkeypatch: pytest.MonkeyPatch) -> None:
    client = slow_client(monkeypatch, 0.0001, max_script_time=0.05)
    reply, exists = client.pipeline(("EVAL", LOOP, "0", "LPOP", "queue"), ("EXISTS", "partial"))
    assert reply == b"-ERR the script exceeded max_script_time (0.05 s); it was not applied\r\n"
    assert exists == b":0\r\n"
    for arguments in (
        (LOOP, "0", "RPUSH", "queue", "job"),
        (LOOP, "0", "LPOP", "queue"),
        ("for i = 1, 1000 do redis.call('DEL', 'job:' .. i) end", "0"),
    ):
        assert client.pipeline(("EVAL", *arguments)) == [b"$-1\r\n"], arguments


def test_time_limit_survives_one_long_command() -> None:
    limit = TimeLimit(Limits(), 0.0)
    limit.check(60.0)
    limit.check(62.0)
    with pytest.raises(LimitError, match="max_script_time"):
        limit.check(63.0)
