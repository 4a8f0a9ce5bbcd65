"""Tests that scripts and their commands have the same results with and without the fast path."""

import gc
import hashlib
import json
import sys
from random import Random

import pytest

from raftcache.cache import Machine
from raftcache.cache.ops import Eval
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.evaluation.overlay import overlay_on
from raftcache.compat.redis.scripting import executor
from raftcache.compat.redis.server import connection
from raftcache.compat.redis.server.fastpath import RedisFastPath
from raftcache.config.limits import Limits
from raftcache.runtime.tick import Tick
from tests.support.cluster.stage import Stage
from tests.support.native.shortcuts import comparing
from tests.support.resp.simulated_client import GROUPS, Client, front_end

RUN_ALL = """
redis.setresp(tonumber(ARGV[1]))
local replies = {}
for index = 2, #ARGV do
  replies[index - 1] = redis.pcall(unpack(cjson.decode(ARGV[index]))) or false
end
return replies"""
"""Runs commands that are JSON arrays with the RESP version ``ARGV[1]``."""
FORMS = (
    "get K|SET K V|set K V NX|SET K V xx PX T|SET K V EX T|SET K V GET|SETNX K V|SETEX K T V"
    "|PSETEX K T V|INCR K|DECR K|INCRBY K T|DECRBY K T|DEL K|UNLINK K K K|EXISTS K|EXISTS K K"
    "|TOUCH K|MGET K K|STRLEN K|EXPIRE K T|PEXPIRE K T|PEXPIRE K T NX|TTL K|PTTL K|MSET K V"
    "|HSET K f V|HGET K f|HMGET K f g|HLEN K|RPUSH K V|LPOP K|HSET K f|GET K K|INCR|EXEC K|EVAL K V"
)
ARGUMENTS = {
    "K": ["a", "b", "c"] * 5 + ["", "\0db1:a"],
    "V": ["1", "5", "-3", "x", "", "01", str(2**63 - 1), "v" * 6000],
    "T": ["1000", "1000", "86400", "0", "-1", "x", str(2**63 - 1)],
}
LIMITS = Limits(max_key_bytes=100, max_value_bytes=6000)
TOO_LONG = [("GET", "k" * 101), ("SET", "a", "v" * 6001), ("RPUSH", "l", "v" * 6001)]


def random_call(random: Random) -> tuple[str, ...]:
    """Return a call of ``RUN_ALL`` that leaves the database empty."""
    forms = [*random.choices(FORMS.split("|"), k=30), "DEL a b c ", "DEL \0db1:a"]
    commands = [[random.choice(ARGUMENTS.get(x, [x])) for x in each.split(" ")] for each in forms]
    name = random.choice(["EVAL"] * 9 + ["EVAL_RO"])
    return name, RUN_ALL, "0", random.choice("23"), *map(json.dumps, commands)


@pytest.mark.parametrize("database", ["0", "3"])
@comparing(executor.ScriptCommands._call_in_python)
def test_shortcut_script_commands_match_python(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(durable=False, groups=1)
    random = Random(database)
    name = stage.leader(0)
    client = Client(stage, name)
    front_end(stage, name, limits=LIMITS)  # the latest server runs the scripts
    client.pipeline(("SELECT", database), ("HELLO", "3"))
    calls = [random_call(random) for _ in range(30)]
    calls += [("EVAL", RUN_ALL, "0", "2", json.dumps(each)) for each in TOO_LONG]
    native = client.pipeline(*calls)
    monkeypatch.setattr(executor.core, "call_command", lambda *_: None)
    assert client.pipeline(*calls) == native
    assert [reply[:4] for reply in native] == [b"*32\r"] * 30 + [b"-ERR"] * len(TOO_LONG)


def test_script_commands_leak_no_references() -> None:
    stage = Stage(durable=False, groups=1)
    random = Random(1)
    node = stage.node(name := stage.leader(0))
    calls = [random_call(random) for _ in range(10)]
    Client(stage, name).pipeline(("SCRIPT", "LOAD", RUN_ALL))
    sha = hashlib.sha1(RUN_ALL.encode()).hexdigest().encode()
    ops = [Eval(b"", sha, args=tuple(map(str.encode, ("2", *each[4:])))) for each in calls]

    def blocks_after_scripts() -> int:
        overlay = overlay_on(Machine(), 1)
        overlay.run_script = node.redis.run_script
        assert all((overlay.evaluate(op).value or b"").startswith(b"*32") for op in ops)
        del overlay
        gc.collect()
        # The type cache retains the attribute names that C creates.
        sys._clear_internal_caches()
        return sys.getallocatedblocks()

    counts = [blocks_after_scripts() for _ in range(4)]
    assert counts[3] - counts[2] < 10


def test_common_scripts_are_not_planned_in_python(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, groups=1)
    client = Client(stage, stage.leader(0))
    source = (
        "redis.call('incr', KEYS[1]) redis.call('hset', 'h', 1, 2)"
        " return redis.call('exists', 'h') + redis.call('ttl', 'h') + redis.call('del', 'h')"
    )
    client.pipeline(("EVAL", source, "1", "k"))
    monkeypatch.delattr(CommandSpec, "plan")
    monkeypatch.delattr(connection.PendingReply, "render")
    sha = hashlib.sha1(source.encode()).hexdigest()
    assert client.pipeline(*[("EVALSHA", sha, "1", "k")] * 2) == [b":1\r\n"] * 2


def test_first_call_of_script_respects_time_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first call checks the source, so a pipeline of such calls could stall the node."""
    stage = Stage(durable=False, groups=1)
    client = Client(stage, stage.leader(0))
    client.pipeline(("SCRIPT", "LOAD", "return 1"), ("EVAL", "return 2", "0"))
    monkeypatch.setattr(Tick, "exhausted", True)
    for source, planned in (b"return 1", False), (b"return 2", True):
        args = [b"EVALSHA", hashlib.sha1(source).hexdigest().encode(), b"0"]
        assert (client._connection.plan([args]) is not None) == planned


@comparing(RedisFastPath._render)
def test_shortcut_evalsha_matches_python() -> None:
    stage = Stage(durable=False, groups=GROUPS)
    sources = "return {KEYS, ARGV}", "return redis.call('GET')", "return redis.call('GET', KEYS[2])"
    keys = stage.key_of(0), stage.key_of(1), b"", b"\0db1:a", b"k" * 101
    arguments: list[tuple[bytes, ...]]
    arguments = [(b"1", key) for key in keys] + [(b"2", keys[0], key, b"x") for key in keys]
    arguments += [(), (b"0",), (b"1",), (b"-1",), (b"01", b"k"), (b"x",)]
    shas = [hashlib.sha1(source.encode()).hexdigest() for source in sources]
    outcomes = []
    for name, native in zip(stage.followers(0), (True, False), strict=True):
        server = front_end(stage, name, native, LIMITS)
        client = Client(stage, name, server)
        client.pipeline(*(("SCRIPT", "LOAD", source) for source in sources))
        replies = [
            client.pipeline(("EVALSHA", sha, *args))
            for sha in (*shas, shas[0].upper(), "0" * 40)
            for args in arguments
        ]
        outcomes.append((replies, client.pipeline(("INFO", "errorstats"))))
    assert outcomes[0] == outcomes[1]
