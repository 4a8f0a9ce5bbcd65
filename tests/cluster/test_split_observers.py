"""Watches, leases, blocked clients, backups and whole-keyspace commands across a split."""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from raftcache.cache.engine.records import ListRecord, StringRecord, decode_page, encode_page
from raftcache.cache.keyspace import store
from raftcache.cache.ops import AcquireLease, Get, Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests, resume, watch  # noqa: F401
from tests.support.resp.simulated_client import Client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("close_requests")]
KEYS = [b"key-%d" % number for number in range(20)]
KEPT, MOVED = (next(key for key in KEYS if SlotMap(2).group_of(key) == x) for x in (0, 1))
LEADER, FOLLOWER, LATE = NODES = "n1", "n2", "n4"
ALL = "prefix="
OK = b"+OK\r\n"


def start(**settings: Any) -> Stage:
    """Return a cluster in which ``LATE`` has no replica, and learns of splits only from replies."""
    stage = Stage(
        durable=False,
        groups=1,
        real_retention=True,
        leader_placement="spread",
        size=4,
        replication=3,
        **settings,
    )
    late = stage.node(LATE)

    def with_old_map(call: Callable[..., None], *args: object) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(late.topology, "advance_slots", lambda _: None)
            call(*args)

    for owner, name in (late.reports, "on_report"), (late.topology, "set_member_list"):
        setattr(owner, name, partial(with_old_map, getattr(owner, name)))
    return stage


@pytest.fixture(autouse=True)
def no_replica_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.cluster.control.planner.plan", lambda _: iter(()))


def split(stage: Stage, groups: int = 2) -> None:
    """Return as soon as the last child serves its keys."""
    stage.cluster.raise_groups(groups)
    replicas = stage.node().replicas
    stage.until(lambda: groups - 1 in replicas and not replicas[groups - 1].split.empty, 20)


def change(stage: Stage, key: bytes) -> dict[bytes, int]:
    return {key: stage.set(key, b"v").version}


def fill(stage: Stage) -> None:
    stage.batch([Set(key, key) for key in KEYS])


def values(stage: Stage) -> list[bytes | None]:
    return [each.value for each in stage.batch([*map(Get, KEYS)])]


def http(stage: Stage, method: str, target: str, body: bytes = b"", via: str = LATE) -> bytes:
    request = PendingRequest(stage, via, target, method=method, body=body)
    assert request.status() < 300, request.data
    return request.data.partition(b"\r\n\r\n")[2]


# -- watches and feeds


def test_stream_resyncs_only_if_its_groups_change() -> None:
    stage = start()
    queries = (ALL, f"key={MOVED.decode()}", f"key={KEPT.decode()}")
    fill(stage)
    streams = [[watch(stage, name, query) for query in queries] for name in NODES]
    cursors = [each.cursor for each in streams[0]]
    split(stage)
    stage.wait(1.0)
    for each in streams:
        assert [x.summary(0) for x in each] == [["split"], ["split"], []]
    moved = change(stage, MOVED)
    stage.wait(0.1)
    kept = change(stage, KEPT)
    for each in streams:
        assert [x.summary(0.1) for x in each] == [[moved, kept], [moved], [kept]]
    resumed = [resume(stage, FOLLOWER, *x).summary() for x in zip(queries, cursors, strict=True)]
    assert resumed == [["invalid-cursor"], ["invalid-cursor"], [kept]]


@pytest.mark.parametrize("query", [ALL, f"key={MOVED.decode()}"])
def test_stream_resumes_on_node_with_older_map(query: str) -> None:
    stage = start()
    split(stage)
    cursor = watch(stage, LEADER, query).cursor
    expected = change(stage, MOVED)
    assert stage.node(LATE).topology.slots.groups == 1
    assert resume(stage, LATE, query, cursor).summary() == [expected]


def test_blocking_read_follows_its_key() -> None:
    stage = start()
    reads = [PendingRequest(stage, x, f"/v1/keys/{MOVED.decode()}?wait=60s") for x in NODES]
    split(stage, 4)
    change(stage, MOVED)
    assert [each.status() for each in reads] == [200] * 3


def test_lagging_parent_does_not_report_older_changes_after_its_child() -> None:
    stage = start(notify_keyspace_events="KA")
    watch(stage, FOLLOWER, f"key={KEPT.decode()}")
    stage.cluster.raise_groups(2)
    stage.until(lambda: 1 in stage.node(FOLLOWER).replicas)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stage.node(FOLLOWER).replicas[0].raft, "_apply", lambda: None)
        change(stage, MOVED)
        stage.until(lambda: stage.node(FOLLOWER).topology.slots.groups == 2)
        stage.wait(3.0)
        watch_kept = PendingRequest(stage, FOLLOWER, f"/v1/watch?key={KEPT.decode()}")
        stream = watch(stage, FOLLOWER, f"key={MOVED.decode()}")
        client = Client(stage, FOLLOWER)
        client.pipeline(("PSUBSCRIBE", "__keyspace@0__:*"))
        Client(stage, LEADER).pipeline(("DEL", MOVED))
        assert b"del" in client.replies(1)[0]
    assert watch_kept.summary() == ["start"]
    assert (stream.summary(), client.unread) == ([{MOVED: 0}], b"")


def test_tracking_invalidates_keys_that_have_moved() -> None:
    stage = start()
    clients = [Client(stage, name) for name in NODES]
    for client in clients:
        client.pipeline(("HELLO", "3"), ("CLIENT", "TRACKING", "ON"), ("GET", MOVED))
    split(stage)
    change(stage, MOVED)
    stage.wait(1.0)
    for client in clients:
        assert b"invalidate" in client.unread
        client.data = b""
        client.pipeline(("GET", MOVED))
    change(stage, MOVED)
    assert all(MOVED in client.replies(1)[0] for client in clients)


@pytest.mark.parametrize("events", ["KA", ""])
def test_split_disconnects_only_subscribers_that_may_miss_notifications(events: str) -> None:
    stage = start(notify_keyspace_events=events)
    clients = [Client(stage, name) for name in NODES]
    sharded = Client(stage, LATE)
    sharded.pipeline(("SSUBSCRIBE", MOVED))
    for client in clients:
        client.pipeline(("PSUBSCRIBE", "__keyspace@0__:*"))
    split(stage)
    stage.wait(1.0)
    assert [client.closed for client in clients] == [bool(events)] * 3
    clients = [client.another() if client.closed else client for client in clients]
    for client in clients:
        client.pipeline(("PSUBSCRIBE", "__keyspace@0__:*"))
    enable = ("CONFIG", "SET", "notify-keyspace-events", "KA")
    Client(stage, LEADER).pipeline(enable, ("SET", MOVED, "v"), ("SPUBLISH", MOVED, "m"))
    assert all(MOVED in client.replies(1)[0] for client in (*clients, sharded))


# -- near caches


@also_busy
@pytest.mark.parametrize("key", [KEPT, MOVED])
def test_near_cache_lease_delays_writes_and_is_not_renewed(key: bytes) -> None:
    stage = start(near_cache_prefixes=("key",))

    def acquire(key: bytes) -> Result:
        node = stage.node(LATE)
        results = list[Result]()
        op = AcquireLease(key, "0" * 32 + ".n1", "n1", "ann")
        node.submit(RequestContext(node.now() + 5), (op,), results.extend)
        stage.until(lambda: bool(results))
        return results[0].parts[0]

    with pytest.MonkeyPatch.context() as patch:
        stage.cluster.raise_groups(2)
        stage.until(lambda: stage.node().topology.groups == 2)
        patch.setattr(stage.node().replicas[0].proposer, "reserve_split_step", lambda: None)
        stage.wait(2.0)  # until the elections of both groups are more than one lease ago
        requested_at = stage.scheduler.now
        grant = acquire(key)
    split(stage)
    assert acquire(MOVED if key == KEPT else KEPT).version != grant.version
    expires_at = requested_at + grant.number / 1000
    assert stage.scheduler.now < expires_at
    assert stage.set(key, b"v").status is Status.CREATED
    assert stage.scheduler.now >= expires_at


# -- blocked clients


@pytest.mark.parametrize("keys", [(KEPT,), (MOVED,), (KEPT, MOVED)])
def test_blocked_clients_keep_their_order(keys: tuple[bytes, ...]) -> None:
    stage = start()
    clients = [Client(stage, name) for name in reversed(NODES)]
    for client in clients:
        client.send(("BLPOP", *keys, "0"))
        stage.wait(0.1)
    split(stage)
    stage.wait(0.5)
    for client in clients:
        Client(stage, LEADER).pipeline(("RPUSH", keys[-1], client.node))
        assert client.node.encode() in client.replies(1)[0]


@pytest.mark.parametrize("blocks_first", [True, False])
def test_blocked_stream_read_spans_both_halves(blocks_first: bool) -> None:
    stage = start()
    if not blocks_first:
        split(stage)
    clients = [Client(stage, name) for name in NODES]
    for client in clients:
        client.send(("XREAD", "BLOCK", "0", "STREAMS", KEPT, MOVED, "0", "0"))
    split(stage)
    stage.wait(0.2)
    Client(stage, LEADER).pipeline(("XADD", MOVED, "1", "field", "v"))
    assert all(b"field" in client.replies(1)[0] for client in clients)


def test_client_blocks_on_node_with_older_map() -> None:
    stage = start()
    split(stage)
    Client(stage, LEADER).pipeline(("RPUSH", MOVED, "job"))
    assert b"job" in Client(stage, LATE).pipeline(("BLPOP", MOVED, "0"))[0]


def test_blocked_moves_deliver_each_element_once_during_splits() -> None:
    stage = start()
    clients = [Client(stage, name) for name in NODES]
    writer = Client(stage, LEADER)
    count = 0
    for client in clients:
        client.send(*[("BLMOVE", MOVED, KEPT, "LEFT", "RIGHT", "0")] * 1000)
    stage.cluster.raise_groups(2)
    while stage.node().topology.member_list.owners < 2:
        writer.pipeline(("RPUSH", MOVED, str(count)))
        count += 1
    stage.wait(1.0)
    received = [int(x) for client in clients for x in client.unread.split()[1::2]]
    assert sorted(received) == [*range(count)]
    assert writer.pipeline(("LLEN", MOVED), ("LLEN", KEPT)) == [b":0\r\n", b":%d\r\n" % count]


# -- backups


@pytest.mark.parametrize("step", ["before", "sweep", "detached", "after"])
def test_backup_has_every_key_once(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SWEEP_KEYS", 1)
    stage = start()
    fill(stage)
    parent = stage.node().replicas[0].split
    if step == "after":
        split(stage)
    elif step != "before":
        stage.cluster.raise_groups(2)
        stage.until(
            lambda: 0.2 < (parent.progress or 0) < 1 if step == "sweep" else parent.generation > 1
        )
    backup = json.loads(http(stage, "POST", "/v1/backups"))
    assert len(backup["groups"]) == (1 if step in ("before", "sweep") else 2)
    split(stage)
    stage.batch([Set(key, b"later") for key in KEYS])
    records = []
    for group, each in enumerate(backup["groups"]):
        target = f"/v1/backups/{backup['id']}?group={group}&node={each['node']}&page=0"
        records += decode_page(http(stage, "GET", target))
    assert sorted(records, key=lambda x: x.key) == [StringRecord(x, 0, x) for x in sorted(KEYS)]


@pytest.mark.parametrize("is_retry", [False, True])
def test_restore_stores_page_once(is_retry: bool) -> None:
    stage = start()
    target = "/v1/restore?session=a&time=1"
    page = encode_page([ListRecord(key, 0, 0, 0, [b"x"]) for key in KEYS])
    client = Client(stage, LEADER)
    if is_retry:
        http(stage, "POST", target, page)
        client.pipeline(("DEL", KEPT, MOVED))
    split(stage, 4)
    assert json.loads(http(stage, "POST", target, page)) == {"lost": 0}
    assert client.pipeline(("EXISTS", *KEYS)) == [b":%d\r\n" % (len(KEYS) - 2 * is_retry)]
    other = encode_page([StringRecord(MOVED, 0, b"")])
    assert PendingRequest(stage, LATE, target, method="POST", body=other).status() == 422


# -- whole-keyspace operations


@pytest.fixture(scope="module")
def split_stage() -> Stage:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftcache.cluster.control.planner.plan", lambda _: iter(()))
        split(stage := start(), 3)
    return stage


@pytest.fixture
def stage(split_stage: Stage) -> Stage:
    """A cluster with ``KEYS`` in 3 groups, of which ``LATE`` knows 2."""
    fill(split_stage)
    split_stage.node(LATE).topology.slots = SlotMap(2)
    return split_stage


def test_dbsize_counts_both_halves(stage: Stage) -> None:
    assert Client(stage, LATE).pipeline(("DBSIZE",)) == [b":%d\r\n" % len(KEYS)]


def test_restore_target_counts_both_halves(stage: Stage) -> None:
    target = json.loads(http(stage, "GET", "/v1/restore"))
    assert (target["keys"], target["groups"]) == (len(KEYS), 3)


def test_flushdb_covers_both_halves(stage: Stage) -> None:
    other = Client(stage, LEADER)
    other.pipeline(("SELECT", "1"), *(("SET", key, "v") for key in KEYS))
    assert Client(stage, LATE).pipeline(("FLUSHDB",)) == [OK]
    assert not any(values(stage))
    assert other.pipeline(("DBSIZE",), ("FLUSHDB",)) == [b":%d\r\n" % len(KEYS), OK]


def test_http_flush_covers_both_halves(stage: Stage) -> None:
    http(stage, "POST", "/v1/flush")
    assert not any(values(stage))


def test_raised_version_covers_both_halves(stage: Stage) -> None:
    version = stage.set(KEPT, b"v").version + 10**9
    http(stage, "PUT", f"/v1/restore/version?version={version}")
    assert min(x.version for x in stage.batch([Set(key, b"v") for key in KEYS])) > version


def test_config_set_covers_both_halves(stage: Stage) -> None:
    command = ("CONFIG", "SET", "maxmemory-policy", "allkeys-s3fifo", "maxmemory", "50mb")
    assert Client(stage, LATE).pipeline(command) == [OK]
    assert [x.policy for x in stage.node().status().placement] == ["allkeys-s3fifo"] * 3


def test_flush_of_each_node_covers_child_that_it_has_not_advertised() -> None:
    stage = start()
    fill(stage)
    stage.wait(7.0)
    split(stage)
    stage.lead(1, FOLLOWER)
    balancer = stage.node().balancer
    assert balancer.advertised_groups() == [0]
    assert balancer.advertised_groups(recently=True) == [0, 1]


def test_reports_are_complete_at_every_step() -> None:
    stage = start()
    fill(stage)
    clients = [Client(stage, name) for name in NODES]
    commands = ("INFO", "MEMORY STATS", "CLUSTER INFO", "CLUSTER SLOTS", "CLUSTER NODES")
    stage.cluster.raise_groups(2)
    while stage.node().topology.member_list.owners < 2:
        for client in clients:
            size, key = client.pipeline(("DBSIZE",), ("RANDOMKEY",))
            assert (int(size[1:]), key.split()[1] in KEYS) == (len(KEYS), True)
            for command in (*commands, "CLUSTER SHARDS"):
                (reply,) = client.another().pipeline((*command.split(),))
                assert not reply.startswith(b"-")
                assert b"slots\r\n*0" not in reply
            http(stage, "GET", "/metrics", via=client.node)
        stage.wait(0.02)
    stage.lead(1, FOLLOWER)
    shards, moved = clients[0].pipeline(("CLUSTER", "SHARDS"), ("GET", MOVED))
    assert shards.startswith(b"*2\r\n")
    assert moved.startswith(b"-MOVED %d n2:" % SlotMap(2).slot_of(MOVED))
