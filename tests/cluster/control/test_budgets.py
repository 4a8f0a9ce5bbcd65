"""Memory budgets that follow demand, on simulated nodes in virtual time."""

from collections.abc import Iterable
from itertools import islice
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftcache.cache.ops import Set, Status
from raftcache.cluster.control.budgets import APPLY_TIMEOUT_S, ELECTION_TIMEOUT_S
from raftcache.cluster.control.reports import REPORT_TTL_S
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.replica.demand import MAX_WAIT_S, PEAK_WINDOW_S, DemandTracker
from raftcache.compat.redis.server.replies import OK
from tests.support.cache.operations import apply_ops
from tests.support.cache.strategies import configured
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import strings

pytestmark = pytest.mark.slow

MB = 1024 * 1024
CAPACITY = 2 * MB
VALUE = bytes(8000)
FULL = CAPACITY // len(VALUE)
"""Approximate number of values that fill a node."""

Command = tuple[bytes | str, ...]


def start(**options: Any) -> Stage:
    defaults = {"durable": False, "groups": 6, "max_memory": 2 * CAPACITY, "native": True}
    defaults["max_value_bytes"] = 4 * MB
    stage = Stage(**defaults | {"policy": "cache-lru"} | options)
    assert stage.node().status().capacity_bytes == CAPACITY
    return stage


def send(client: Client, commands: Iterable[Command], depth: int = 16) -> list[bytes]:
    replies = []
    remaining = iter(commands)
    while pipeline := [*islice(remaining, depth)]:
        replies += client.pipeline(*pipeline)
    return replies


def errors(replies: Iterable[bytes]) -> list[bytes]:
    return [reply for reply in replies if reply.startswith(b"-")]


def leaders(stage: Stage) -> list[Any]:
    return [stage.node(stage.leader(g)).replicas[g] for g in range(stage.cluster.groups)]


def budgets(stage: Stage) -> list[int]:
    return [replica.machine.settings.budget_bytes for replica in leaders(stage)]


def evictions(stage: Stage) -> int:
    return sum(replica.machine.stats.evictions for replica in leaders(stage))


def fill_cache(client: Client, count: int = 2 * FULL, prefix: str = "page") -> None:
    assert not errors(send(client, (("SET", f"{prefix}:{n}", VALUE) for n in range(count))))


def push(client: Client, count: int, key: str = "jobs") -> list[bytes]:
    return send(client, [("RPUSH", key, VALUE)] * count)


def maxmemory(client: Client) -> int:
    return int(strings(client.pipeline(("CONFIG", "GET", "maxmemory"))[0])[1])


BURSTS: dict[str, list[Command]] = {
    "queue and job hashes": [
        command
        for n in range(FULL * 8 // 10)
        for command in (("HSET", f"{{q}}:{n}", "data", VALUE), ("LPUSH", "{q}:wait", str(n)))
    ],
    "one hash": [("HSET", "hash", str(n), VALUE) for n in range(FULL * 8 // 10)],
    "stream and sessions": [
        *[("XADD", "audit", "*", "data", VALUE)] * (FULL * 7 // 10),
        *(("SET", f"session:{n}", VALUE) for n in range(FULL // 10)),
    ],
    "hash tag": [("SET", f"{{tag}}:{n}", VALUE) for n in range(FULL * 8 // 10)],
    "one value": [("SET", "large", bytes(CAPACITY // 2 - 100))],
    "one edit": [("SETRANGE", "large", str(CAPACITY // 2), "x")],
    "one script": [
        ("EVAL", "for n = 1, 150 do redis.call('RPUSH', KEYS[1], ARGV[1]) end", "1", "q", VALUE)
    ],
    "one transaction": [("MULTI",), *[("RPUSH", "q", VALUE)] * (FULL // 3), ("EXEC",)],
    "transaction on two groups": [
        ("MULTI",),
        *(("SET", f"{{{'ab'[n % 2]}}}:{n}", VALUE) for n in range(FULL // 2)),
        ("EXEC",),
    ],
}


@pytest.mark.parametrize("name", BURSTS)
def test_burst_into_empty_cluster_is_neither_rejected_nor_evicted(name: str) -> None:
    stage = start()
    replies = send(Client(stage, "n2"), BURSTS[name], depth=500)
    assert not errors(replies) and b"OOM" not in replies[-1]
    assert evictions(stage) == 0
    assert CAPACITY // 6 < max(budgets(stage)) < sum(budgets(stage)) <= CAPACITY


@pytest.mark.parametrize(
    "options", [{"size": 1}, {"size": 5, "replication": 3, "groups": 10}, {"durable": True}]
)
def test_queue_displaces_cached_keys_and_returns_memory(options: dict[str, Any]) -> None:
    stage = start(**options)
    stage.wait(0.2)  # until the first grants have weighted the budgets by slots
    client = Client(stage, "n1")
    shares = budgets(stage)
    fill_cache(client, 3 * FULL)
    replies = push(client, FULL)
    stored = len(replies) - len(errors(replies))
    assert 0.85 * FULL < stored < FULL and not errors(replies[:stored])
    assert client.pipeline(("LLEN", "jobs")) == [b":%d\r\n" % stored]
    group = stage.slots.group_of(b"jobs")
    assert stage.node(stage.leader(group)).replicas[group].demand.holding is False
    others = [stage.key_of(other) for other in range(len(shares)) if other != group]
    assert send(client, (("SET", key, "x") for key in others)) == [OK] * len(others)
    client.pipeline(("FLUSHALL",))
    stage.until(lambda: budgets(stage) == shares, 4 * PEAK_WINDOW_S)


def test_freed_memory_is_available_to_another_group_at_once() -> None:
    stage = start(policy="noeviction")
    client = Client(stage, "n1")
    assert stage.slots.group_of(b"a") != stage.slots.group_of(b"b")
    assert errors(push(client, FULL, "a"))
    stage.wait(1.5)
    assert stage.node().status().memory.alarm is not None
    client.pipeline(("DEL", "a"))
    assert not errors(push(client, FULL * 8 // 10, "b"))


def test_recent_keys_of_one_tag_displace_older_keys_of_other_groups() -> None:
    stage = start()
    client = Client(stage, "n1")
    fill_cache(client)
    stage.wait(1)
    fill_cache(client, FULL * 8 // 10, "{tag}")
    keys = [f"{{tag}}:{n}" for n in range(FULL * 8 // 10)]
    # Idle times are sampled, so some hash seeds cost 7%. A fixed budget would keep only 21%.
    assert int(client.pipeline(("EXISTS", *keys))[0][1:]) >= 0.9 * len(keys)


def test_impossible_write_evicts_nothing() -> None:
    stage = start()
    client = Client(stage, "n1")
    fill_cache(client, FULL // 2)
    large = bytes(CAPACITY)
    assert len(errors(send(client, [("SET", "a", large), ("RPUSH", "b", large)], depth=1))) == 2
    assert evictions(stage) == 0


def test_budgets_fit_into_the_smallest_node() -> None:
    stage = start(groups=2, leader_placement="follow")
    stage.cluster.crash("n3", power=False)
    stage.cluster.setting_overrides["n3"] = {"max_memory": CAPACITY, "confirm_max_memory": CAPACITY}
    stage.cluster.start("n3")
    stage.until(lambda: sum(budgets(stage)) == CAPACITY // 2)


def test_idle_cluster_logs_nothing() -> None:
    stage = start()
    client = Client(stage, "n1")
    push(client, FULL // 2)
    fill_cache(client)
    stage.wait(3 * PEAK_WINDOW_S)
    before = [replica.raft.log.last_index for replica in leaders(stage)]
    stage.wait(3 * PEAK_WINDOW_S)
    assert [replica.raft.log.last_index for replica in leaders(stage)] == before


def test_writes_wait_only_once_for_an_unreachable_controller() -> None:
    stage = start(groups=2)
    stage.node(stage.leader(0)).replicas[0].proposer.pause()
    key = stage.key_of(1)
    value = bytes(CAPACITY // 2 - 1000)
    stage.set(stage.key_of(1, 1), bytes(2000))
    waits = []
    for number in range(3):
        started = stage.scheduler.now
        assert stage.write(Set(b"{%b}%d" % (key, number), value)).status is Status.CREATED
        waits.append(stage.scheduler.now - started >= MAX_WAIT_S)
    assert waits == [True, False, False]


def test_writes_that_can_evict_do_not_keep_waiting_for_a_creeping_budget() -> None:
    machine = configured(budget=10 * len(VALUE))
    now = 0
    source = Mock()
    apply_ops(machine, *(Set(b"%d" % number, VALUE) for number in range(20)))
    source.limit.return_value = (MB, "")
    source.expected_budget.return_value = MB
    tracker = DemandTracker(0, lambda: now, source, lambda: machine, Mock(), 1.7)
    held = 0
    for now in range(1, 20):
        source.allocation.revision = now
        machine.settings = replace(machine.settings, budget_bytes=machine.settings.budget_bytes + 1)
        if tracker.admit(2 * len(VALUE)):
            tracker.on_propose(())
            tracker.on_entry_ended()
        held += tracker.holding
    assert held == MAX_WAIT_S
    assert not tracker.admit(2 * len(VALUE), exact=True)


def test_budget_grows_while_a_node_is_down() -> None:
    stage = start(durable=True)
    for group in range(6):
        stage.lead(group, "n1")
    stage.isolate("n3")
    assert not errors(push(Client(stage, "n1"), FULL * 8 // 10))


def test_writes_wait_for_the_budget_of_a_new_controller() -> None:
    stage = start(durable=True)
    for group in range(6):
        stage.lead(group, "n1" if group else "n3")
    stage.node("n3").process.pause()
    assert not errors(push(Client(stage, "n1"), FULL // 2, stage.key_of(1).decode()))


def test_memory_of_a_lagging_replica_is_not_given_away() -> None:
    stage = start(groups=2)
    lagging = stage.node(stage.followers(1)[0])
    lagging.peers.groups[1] = lambda *_: None
    queue = stage.key_of(0).decode()
    assert errors(push(Client(stage, "n1"), FULL * 6 // 10, queue))
    assert sum(x.machine.settings.budget_bytes for x in lagging.replicas.values()) <= CAPACITY
    lagging.peers.groups[1] = lagging.replicas[1].raft.on_message
    stage.wait(3)
    assert not errors(push(Client(stage, "n1"), FULL * 3 // 10, queue))


def test_budget_grows_while_a_replica_of_the_group_lags() -> None:
    stage = start()
    client = Client(stage, "n1")
    group = stage.slots.group_of(b"jobs")
    lagging = stage.node(next(x for x in stage.followers(group) if x != "n1"))
    lagging.peers.groups[group] = lambda *_: None
    for _ in range(2):
        assert not errors(push(client, FULL * 4 // 10))
        stage.wait(APPLY_TIMEOUT_S + 0.5)


def test_writes_do_not_wait_if_group_zero_has_long_had_no_leader() -> None:
    stage = start(groups=2)
    for node in stage.cluster.nodes.values():
        node.peers.groups[0] = lambda *_: None
    stage.wait(REPORT_TTL_S + ELECTION_TIMEOUT_S + 2)
    started = stage.scheduler.now
    assert errors(push(Client(stage, "n1"), FULL * 6 // 10, stage.key_of(1).decode()))
    assert stage.scheduler.now - started < MAX_WAIT_S


def test_transaction_on_two_groups_displaces_cached_keys() -> None:
    stage = start()
    client = Client(stage, "n2")
    fill_cache(client, FULL * 3 // 2)
    before = stage.node().budgets.allocation.revision
    pushes = [("RPUSH", "ab"[n % 2], VALUE) for n in range(FULL * 6 // 10)]
    assert not errors(client.pipeline(("MULTI",), *pushes, ("EXEC",)))
    assert stage.node().budgets.allocation.revision - before < 30


def test_node_removal_counts_on_a_raised_maxmemory() -> None:
    stage = start(size=2, replication=1, groups=2)
    client = Client(stage, "n1")
    node = stage.node("n1")
    assert client.pipeline(("CONFIG", "SET", "maxmemory", str(2 * CAPACITY))) == [OK]
    for group in range(2):
        assert not errors(push(client, FULL * 7 // 10, stage.key_of(group).decode()))
    stage.wait(1.5)
    stage.result(node.removals.submit(RemoveRequest(("n2",)), node.now() + 5))
    stage.until(lambda: len(node.replicas) == 2, 10)


def test_node_removal_is_rejected_if_data_exceeds_a_lowered_maxmemory() -> None:
    stage = start(size=2, replication=1, groups=2)
    client = Client(stage, "n1")
    node = stage.node("n1")
    assert client.pipeline(("CONFIG", "SET", "maxmemory", str(CAPACITY // 2))) == [OK]
    for group in range(2):
        assert not errors(push(client, FULL * 35 // 100, stage.key_of(group).decode()))
    stage.wait(1.5)
    reply = stage.result(node.removals.submit(RemoveRequest(("n2",)), node.now() + 5))
    assert reply is not None and "cannot be evicted" in (reply.rejection or "")


def test_protected_keys_of_all_groups_raise_the_alarm_before_a_write_fails() -> None:
    stage = start(policy="noeviction")
    client = Client(stage, "n1")
    for prefix, count, alarm in (("a", FULL * 8 // 10, False), ("b", FULL // 8, True)):
        fill_cache(client, count, prefix)
        stage.wait(1.5)
        assert (stage.node().status().memory.alarm is not None) == alarm
    assert b'raftcache_problems{code="nearly-full"' in stage.node().metrics.render()[0]


@also_busy
def test_maxmemory_survives_redistribution_and_restart() -> None:
    stage = start(durable=True)
    client = Client(stage, "n1")
    assert client.pipeline(("CONFIG", "SET", "maxmemory", str(MB))) == [OK]
    assert sum(budgets(stage)) <= MB
    assert 0.4 * FULL < FULL - len(errors(push(client, FULL))) < 0.5 * FULL
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
    stage.cluster.start_all()
    stage.until(stage.ready, 10)
    client = Client(stage, "n2")
    assert errors(push(client, 10))
    assert maxmemory(client) == MB >= sum(budgets(stage))
    assert client.pipeline(("CONFIG", "SET", "maxmemory", "0")) == [OK]
    assert maxmemory(client) == CAPACITY and not errors(push(client, FULL // 3))


def test_node_removal_moves_a_large_group_only_if_it_fits() -> None:
    stage = start(size=2, replication=1, groups=2)
    client = Client(stage, "n1")
    node = stage.node("n1")
    first, second = (stage.key_of(group).decode() for group in range(2))
    assert not errors(push(client, FULL * 7 // 10, first) + push(client, FULL * 7 // 10, second))
    stage.wait(1.5)
    reply = stage.result(node.removals.submit(RemoveRequest(("n2",)), node.now() + 5))
    assert reply is not None and "cannot be evicted" in str(reply)
    client.pipeline(("LTRIM", first, "0", str(FULL // 10)))
    stage.wait(1.5)
    stage.result(node.removals.submit(RemoveRequest(("n2",)), node.now() + 5))
    stage.until(lambda: len(node.replicas) == 2, 10)
    assert client.pipeline(("LLEN", second)) == [b":%d\r\n" % (FULL * 7 // 10)]
    assert sum(budgets(stage)) <= CAPACITY


def test_write_that_fits_an_empty_node_is_out_of_memory_until_the_limit_is_raised() -> None:
    stage = start()
    client = Client(stage, "n1")
    key = stage.key_of(5)
    assert not errors(push(client, FULL * 8 // 10, stage.key_of(4).decode()))
    stage.wait(1.5)
    assert stage.set(key, bytes(MB)).status is Status.OUT_OF_MEMORY
    assert stage.set(key, bytes(CAPACITY)).status is Status.TOO_LARGE
    assert client.pipeline(("CONFIG", "SET", "maxmemory", str(MB))) == [OK]
    stage.wait(1.5)
    for reply in client.pipeline(("SET", key, VALUE), ("HSET", key, "field", VALUE)):
        assert b"Group 5 is out of memory" in reply and b"Delete protected keys" in reply
    assert "Delete keys" in str(stage.node("n1").status().memory.alarm)

    assert client.pipeline(("CONFIG", "SET", "maxmemory", str(8 * MB))) == [OK]
    stage.wait(1.5)
    alarm = str(stage.node("n1").status().memory.alarm)
    assert alarm.startswith("Group 5 rejected") and alarm.endswith("No group is nearly full now.")
