"""Large effects, which span several log entries and are applied in steps, and their timeouts."""

from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.engine import staging
from raftcache.cache.engine.fiber import wait
from raftcache.cache.ops import Atomic, Eval, Get, Prepare, Result, Set, Status
from raftcache.cache.types import runs
from raftcache.cluster.replica import proposer, replica
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.evaluation.overlay import Overlay
from tests.support.cache.overlay import call
from tests.support.cache.snapshots import restore_machine
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

MEMBERS = [b"member %d" % number for number in range(100)]


@pytest.fixture(autouse=True)
def small_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", 100)
    monkeypatch.setattr(staging, "STAGE_ITEMS", 4)
    monkeypatch.setattr(runs, "RUN_ITEMS", 2)
    monkeypatch.setattr(replica, "APPLY_STEP_S", 0)


def submit(stage: Stage, via: str, op: Any, extensible: bool = False) -> list[Result]:
    node = stage.node(via)
    results = list[Result]()
    node.submit(RequestContext(node.now() + 2, extensible), (op,), results.extend)
    return results


def machines(stage: Stage) -> list[Machine]:
    return [node.replicas[0].machine for node in stage.cluster.nodes.values()]


def test_staged_effects_are_installed_on_every_replica(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    log = stage.node(leader).replicas[0].raft.log
    before = log.last_index
    results = submit(stage, stage.followers(0)[0], call("sadd", key, *MEMBERS))
    stage.until(lambda: bool(results) and all(len(x.cache) == 1 for x in machines(stage)))
    assert results[0].value == b":100\r\n" and log.last_index > before + 10
    assert len({b"".join(each.snapshot()) for each in machines(stage)}) == 1


def test_large_prepare_behind_other_prepares_keeps_its_stages(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    results = list[Result]()
    until_ms = node.replicas[0].clock.now_ms() + 5000
    for number, members in enumerate((MEMBERS[:1], MEMBERS, MEMBERS)):
        part = Atomic((call("sadd", stage.key_of(0, number), *members),))
        vote = Prepare(b"txn %d" % number, ((0, until_ms),), until_ms, part)
        node.router.submit(RequestContext(node.now() + 2), (vote,), results.extend, group=0)
    stage.until(lambda: len(results) == 3)
    assert [each.status for each in results] == [Status.OK] * 3


def test_snapshot_includes_staged_effects(stage: Stage) -> None:
    machine = stage.node(stage.leader(0)).replicas[0].machine
    submit(stage, stage.leader(0), call("sadd", stage.key_of(0), *MEMBERS))
    stage.until(lambda: bool(machine.cache.staged))
    assert restore_machine(b"".join(machine.snapshot())).cache.staged == machine.cache.staged


def test_staged_effects_are_discarded_after_a_leader_change(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    others = [stage.node(name).replicas[0] for name in stage.followers(0)]
    submit(stage, leader, call("sadd", key, *MEMBERS, *[b"%d" % n for n in range(3000)]))
    stage.until(lambda: any(each.machine.cache.staged for each in others))
    stage.isolate(leader)
    stage.until(lambda: any(each.raft.leader_ready for each in others))
    stage.until(lambda: not any(each.machine.cache.staged for each in others))
    assert not any(len(each.machine.cache) for each in others)


def test_read_waits_for_a_partly_applied_entry(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [stage.key_of(0, number) for number in range(20)]
    leader = stage.leader(0)
    node = stage.node(leader)
    seen = list[Result]()
    advance = replica.Replica.advance

    def advance_and_read(self: replica.Replica, *args: Any) -> bool:
        complete = advance(self, *args)
        if self is node.replicas[0] and 0 < len(self.machine.cache) < len(keys):
            reads = [Get(key) for key in keys]
            node.submit(
                RequestContext(node.now() + 2), reads, seen.extend, max_staleness=float("inf")
            )
        return complete

    monkeypatch.setattr(replica.Replica, "advance", advance_and_read)
    writes = Atomic((call("sadd", keys[0], b"a"), *(Set(key, b"v") for key in keys)))
    results = submit(stage, leader, writes)
    stage.until(lambda: bool(results and seen))
    assert {each.value for each in seen} == {b"v"}


@pytest.mark.parametrize("at_leader", [True, False])
def test_long_evaluation_extends_only_default_timeouts(stage: Stage, at_leader: bool) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    via = leader if at_leader else stage.followers(0)[0]

    def slow_script(op: Eval, overlay: Overlay) -> Result:
        wait(lambda finish: stage.node(leader).runtime.call_later(4, finish, None))
        return Result(Status.OK)

    stage.node(leader).redis.run_script = slow_script
    script = submit(stage, via, Eval(key, b""), extensible=True)
    stage.wait(0.1)
    queued = submit(stage, via, Set(key, b"1"), extensible=True)
    explicit = submit(stage, via, Set(key, b"2"))
    stage.until(lambda: bool(script and queued))
    assert (script[0].status, queued[0].status) == (Status.OK, Status.CREATED)
    assert explicit[0].status in (Status.UNAVAILABLE, Status.UNKNOWN)
    assert stage.read(key).value == b"1"


def test_staging_extends_timeouts_only_while_stages_are_stored(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    node = stage.node(leader)
    propose = proposer.Proposer.propose_stage

    def propose_slowly(self: proposer.Proposer, *args: Any) -> None:
        node.runtime.call_later(0.15, propose, self, *args)

    monkeypatch.setattr(proposer.Proposer, "propose_stage", propose_slowly)
    results = submit(stage, leader, call("sadd", key, *MEMBERS), extensible=True)
    assert stage.until(lambda: bool(results), 60) > 2
    assert results[0].value == b":100\r\n"

    monkeypatch.setattr(proposer.Proposer, "propose_stage", lambda *_: None)
    results = submit(stage, leader, call("sadd", stage.key_of(0, 1), *MEMBERS), extensible=True)
    stage.until(lambda: bool(results), 2.2)
    assert results[0].status in (Status.UNAVAILABLE, Status.UNKNOWN)


def test_notifications_survive_a_timer_while_an_entry_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = Stage(durable=False, size=1, groups=1, notify_keyspace_events="KA")
    node = stage.node("n1")
    client = Client(stage, "n1")
    client.pipeline(("PSUBSCRIBE", "__keyspace@0__:*"))
    local = node.replicas[0]
    interrupted = list[object]()
    advance = local.advance

    def advance_then_run_timer(*args: Any) -> bool:
        complete = advance(*args)
        interrupted.extend(local.machine.cache.table.events or ())
        node.redis.feeds.on_timer()
        node.watches.on_timer()
        return complete

    monkeypatch.setattr(local, "advance", advance_then_run_timer)
    submit(stage, "n1", call("sadd", b"key", *MEMBERS))
    stage.wait(0.5)
    assert ("sadd", b"key") in interrupted
    assert client.unread.count(b"sadd") == 1
