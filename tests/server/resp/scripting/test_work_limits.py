"""The commands that a script calls share one limit on work and one on elapsed time."""

from __future__ import annotations

from typing import Any

import pytest

from raftcache.cache.engine.fiber import wait
from raftcache.config.limits import Limits
from raftcache.server.resp.scripting.executor import ScriptCommands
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


def test_script_is_aborted_after_the_longest_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, size=1, groups=1, max_command_time=0.5)
    limits = Limits(default_timeout=1.0, max_command_time=0.5)
    client, call = Client(stage, "n1", front_end(stage, "n1", limits=limits)), ScriptCommands.call

    def call_slowly(self: ScriptCommands, version: int, args: list[bytes]) -> bytes:
        wait(lambda finish: stage.node().runtime.call_later(0.005, finish, None))
        return call(self, version, args)

    monkeypatch.setattr(ScriptCommands, "call", call_slowly)
    assert client.pipeline(("EVAL", LOOP, "0", "GET", "k"))[0].startswith(b"-")
    stage.wait(0.5)
    assert client.pipeline(("SET", "k", "v"), ("EXISTS", "partial")) == [b"+OK\r\n", b":0\r\n"]
