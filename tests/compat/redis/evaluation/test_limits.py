"""``max_command_time``, ``max_work_bytes``, and the scheduling of slow commands."""

from math import inf
from typing import Any
from unittest.mock import patch

import pytest
from greenlet import getcurrent

from jepsen_like.simulation.cluster import HTTP_PORT
from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.errors import LimitError, TrialExpiredError
from raftcache.cache.types.allowance import Allowance, Claim
from raftcache.cache.types.meter import PAUSE_WORK, charge
from raftcache.compat.redis.evaluation import execute
from raftcache.compat.redis.evaluation.cross_group_overlay import sleep
from tests.support.acl import simulated_client
from tests.support.acl.code_paths import request
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

MB = 1024**2
A, B = "{3560}", "{a}"  # in groups 0 and 1
Commands = list[tuple[str, ...]]


def parse(*lines: str) -> Commands:
    return [tuple(line.replace("@", A).replace("%", B).split()) for line in lines]


SCRIPT = "redis.call('SET',KEYS[1],1);redis.pcall('SORT',KEYS[2])"
SLOW = {
    "command": parse("SORT @list STORE @partial"),
    "script": parse(f"EVAL {SCRIPT} 2 @partial @list"),
    "read-only script": parse("EVAL_RO redis.call('SORT_RO',KEYS[1]) 1 @list"),
    "transaction": parse("MULTI", "SET @partial 1", "SORT @list", "EXEC"),
    "cross-group command": parse("SORT %list STORE @partial"),
    "cross-group script": parse(f"EVAL {SCRIPT} 2 @partial %list"),
    "cross-group transaction": parse("MULTI", "SET %partial 1", "SORT @list", "EXEC"),
}
WRITES = [
    parse("SET @1 v"),
    parse("HSET @2 f v"),
    parse("EVAL redis.call('SET',KEYS[1],1) 1 @3"),
    parse("MSET @4 v %4 v"),
    parse("MSETNX @5 v %5 v"),
    parse("MULTI", "SADD @6 m", "SADD %6 m", "EXEC"),
    parse("EVAL redis.call('SET',KEYS[1],1) 2 @7 %7"),
    parse("ACL SETUSER first"),
    parse("ACL SETUSER second"),
]


class Scene:
    """A cluster with default timeouts, in which ``SORT`` works for ``sort_s``."""

    sort_s = inf

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 1, **settings: Any) -> None:
        self.stage = stage = Stage(durable=False, size=size, default_timeout=5.0, **settings)
        assert stage.slots.groups_of([A.encode(), B.encode()]) == [0, 1]
        self.client = Client(stage, (stage.followers(0) or ["n1"])[0])
        self.allowance = stage.node(stage.leader(0)).redis.allowance
        runtimes = {node.runtime.tick: node.runtime for node in stage.cluster.nodes.values()}
        call = execute._call

        def call_slowly(declaration: Any, args: Any, value: Any) -> Any:
            end = stage.scheduler.now + self.sort_s
            while args.name.startswith("sort") and stage.scheduler.now < end:
                if isinstance(fiber := getcurrent(), Fiber):
                    sleep(runtimes[fiber.tick], 0.04)
                else:
                    stage.scheduler.now += 0.001
                charge(0, PAUSE_WORK)
            return call(declaration, args, value)

        monkeypatch.setattr(execute, "_call", call_slowly)

    def start(self, commands: Commands) -> Client:
        client = self.client.another()
        self.stage.node(client.node).runtime.call_soon(client.send, *commands)
        return client

    def reply(self, client: Client, commands: Commands) -> bytes:
        return client.replies(len(commands), limit_s=8)[-1]


@pytest.mark.parametrize("name", [*SLOW, "read"])
@pytest.mark.parametrize(
    "setting", [{"max_command_time": 0.5}, {"max_work_bytes": 4 * MB}], ids=str
)
def test_exceeded_limit_is_named_and_applies_nothing(
    monkeypatch: pytest.MonkeyPatch, name: str, setting: dict[str, Any]
) -> None:
    scene = Scene(monkeypatch, max_value_bytes=1024, **{"max_work_bytes": 256 * MB} | setting)
    commands = SLOW.get(name, parse("SORT_RO @list"))
    limit = next(iter(setting)).replace("max_work_bytes", "max_memory_clients")
    assert limit.encode() in scene.reply(scene.start(commands), commands)
    assert scene.client.pipeline(*parse("EXISTS @partial %partial")) == [b":0\r\n"]
    assert not scene.allowance.held


@pytest.mark.parametrize("size", [1, 3])
def test_writes_outlast_a_full_evaluation(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    scene = Scene(monkeypatch, size, max_command_time=6)
    slow = scene.start(SLOW["script"])
    scene.stage.wait(0.05)
    for client, commands in [(scene.start(each), each) for each in WRITES]:
        assert not scene.reply(client, commands).startswith(b"-"), commands
    assert b"max_command_time (6 s)" in slow.unread


@pytest.mark.parametrize("via", [0, 1])
def test_writes_outlast_an_evaluation_that_a_failover_repeats(
    monkeypatch: pytest.MonkeyPatch, via: int
) -> None:
    scene = Scene(monkeypatch, 3)
    scene.client = Client(scene.stage, scene.stage.followers(0)[via])
    scene.start(SLOW["script"])
    scene.stage.wait(0.05)
    clients = [(scene.start(each), each) for each in WRITES]
    scene.stage.wait(4)
    scene.stage.isolate(scene.stage.leader(0))
    for client, commands in clients:
        assert not scene.reply(client, commands).startswith(b"-"), commands


@pytest.mark.parametrize("name", SLOW)
@pytest.mark.parametrize(("connections", "depth"), [(1, 30), (30, 1)])
def test_slow_series_delays_writes_by_one_evaluation(
    monkeypatch: pytest.MonkeyPatch, name: str, connections: int, depth: int
) -> None:
    scene = Scene(monkeypatch, max_work_bytes=2**40)
    for _ in range(connections):
        scene.start(SLOW[name] * depth)
    scene.stage.wait(0.05)
    started = scene.stage.scheduler.now
    for client, commands in [(scene.start(each), each) for each in WRITES]:
        assert not scene.reply(client, commands).startswith(b"-"), commands
    assert scene.stage.scheduler.now - started < 8


def test_slow_series_with_short_timeouts_starves_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch)
    slow = request("POST", "/v1/commands?timeout=60ms", f'["SORT","{A}list","STORE","{A}0"]')
    attackers = [simulated_client.Client(scene.stage, port=HTTP_PORT) for _ in range(12)]
    for step, attacker in enumerate(attackers * 20):
        scene.stage.node().process.call_soon(attacker.connection.data_received, slow)
        scene.stage.wait(0.01)
        if step == 10:
            clients = [scene.start(each) for each in WRITES]
    for client, commands in zip(clients, WRITES, strict=True):
        assert not client.replies(len(commands), limit_s=0)[-1].startswith(b"-"), commands


@pytest.mark.parametrize(
    "line",
    [
        "SET @partial 3",
        "HSET %list f v",
        "GET @partial",
        "MSET @partial 3 %1 v",
        "RENAME @partial %1",
    ],
)
def test_requests_outlast_the_locks_of_a_retried_evaluation(
    monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    scene = Scene(monkeypatch, max_command_time=6)
    scene.sort_s = 5.5
    scene.start(SLOW["cross-group script"])
    scene.stage.wait(1)
    scene.client.pipeline(*parse("SET @partial 2"))
    scene.stage.wait(4.7)
    assert scene.stage.node().replicas[0].locked
    assert not scene.reply(scene.start(parse(line)), parse(line)).startswith(b"-")


@pytest.mark.parametrize("write", WRITES[:4], ids=lambda commands: commands[0][0])
@pytest.mark.parametrize(("after_s", "is_applied"), [(0.3, False), (0.9, True)])
def test_time_limit_starts_when_another_write_waits(
    monkeypatch: pytest.MonkeyPatch, write: Commands, after_s: float, is_applied: bool
) -> None:
    scene = Scene(monkeypatch, max_command_time=1)
    commands = SLOW["command"]
    scene.sort_s = 1.6
    client = scene.start(commands)
    scene.stage.wait(after_s)
    scene.start(write)
    assert (b":0" if is_applied else b"max_command_time") in scene.reply(client, commands)


def test_retries_of_an_evaluation_share_one_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each attempt reads another key, which the locks of the retry therefore do not cover."""
    scene = Scene(monkeypatch)
    scene.sort_s = 3
    script = "redis.call('GET',redis.call('TIME')[1]);redis.call('SORT',KEYS[2])"
    client = scene.start(parse(f"EVAL {script} 2 @key %list"))
    for _ in range(18):
        scene.start(parse(f"SET {int(scene.stage.node().wall()) - 2} v"))
        scene.stage.wait(0.5)
    assert b"max_command_time" in client.unread


def test_slow_commands_each_get_a_full_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, max_command_time=2)
    clients = [scene.start(SLOW["command"]) for _ in range(4)]
    scene.stage.until(lambda: all(b"max_command_time" in each.unread for each in clients), 15)


def test_groups_and_sequencer_share_one_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, max_value_bytes=1024, max_work_bytes=16 * MB)
    peak = 0
    lines = "SORT @list STORE @1", "SORT %list STORE %2", "SORT @other STORE %3"
    clients = [scene.start(parse(line)) for line in lines]
    while not any(each.unread for each in clients):
        scene.stage.wait(0.02)
        peak = max(peak, sum(scene.allowance.held.values()))
    assert 15 * MB < peak <= 18 * MB


@pytest.mark.parametrize("name", SLOW)
def test_commands_that_fit_alone_wait_for_each_other(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    scene = Scene(monkeypatch, max_value_bytes=1024, max_work_bytes=16 * MB)
    scene.sort_s = 0.04 * (12 * MB // PAUSE_WORK)
    other = B if f"{A}list" in str(SLOW[name]) else A
    requests = [parse(f"SORT {other}other STORE {other}1"), SLOW[name]]
    clients = [scene.start(commands) for commands in requests]
    for client, commands in zip(clients, requests, strict=True):
        assert not client.replies(len(commands), limit_s=30)[-1].startswith(b"-")


def test_smaller_claims_yield_and_only_a_read_is_rejected() -> None:
    allowance = Allowance(max_bytes=100 * MB)

    def claim(size: int, *, may_yield: bool = True) -> Claim:
        new = Claim(allowance, may_yield=may_yield)
        sizes = iter([0])
        new.begin(lambda: next(sizes, size))
        new.check()
        return new

    smaller = claim(10 * MB)
    largest = claim(90 * MB)
    with pytest.raises(TrialExpiredError):
        smaller.check()
    largest.check()
    claim(MB)
    claim(22 * MB, may_yield=False)
    with pytest.raises(LimitError, match="max_memory_clients"):
        claim(2 * MB, may_yield=False)
    with pytest.raises(TrialExpiredError):
        largest.check()
    with pytest.raises(LimitError, match="max_memory_clients"):
        claim(101 * MB)


@pytest.mark.parametrize("replication", [1, 3])
def test_queue_purge_needs_no_round_trip_per_job(replication: int) -> None:
    stage = Stage(durable=False, replication=replication, max_script_steps=10**8)
    sequencer = stage.node(stage.leader(0))
    jobs = [f"{B}{n}" for n in range(600)]
    stage.until(lambda: stage.cluster.leader(1) not in (None, sequencer.name), 20)
    client = Client(stage, sequencer.name)
    client.pipeline(("RPUSH", A, *jobs), *(("HSET", job, "f", "v") for job in jobs))
    script = """local n = 0
        for _, job in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do
            n = n + redis.call('DEL', job)
        end
        return n"""
    with patch.object(sequencer.router, "submit", wraps=sequencer.router.submit) as submit:
        assert client.pipeline(("EVAL", script, "1", A)) == [b":600\r\n"]
    assert submit.call_count < 150
