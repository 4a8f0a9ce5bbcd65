"""Watch streams across failures, replica moves and limits, in a simulated cluster."""

from typing import Any

import pytest
from msgspec.structs import replace

from jepsen_like.simulation.short_logs import limit_log
from raftcache.cache.ops import Clear, Set
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.watch import watchers
from raftcache.cluster.watch.cursors import context_of, encode_cursor, encode_positions
from raftcache.cluster.watch.recorder import Recorder
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests, resume, watch  # noqa: F401
from tests.support.resp.simulated_client import Client

pytestmark = pytest.mark.usefixtures("close_requests")
ALL = "prefix="


def change(stage: Stage, key: bytes, via: str = "n1") -> dict[bytes, int]:
    """Write ``key``, and return the changes that its event must have."""
    result = stage.set(key, b"v", via)
    assert result.version, result
    return {key: result.version}


def without_replica(stage: Stage) -> list[str]:
    return [name for name in stage.cluster.names if not stage.node(name).replicas]


def test_stream_reports_every_kind_of_change_on_every_node() -> None:
    stage = Stage(durable=False, size=4, replication=2)
    streams = [watch(stage, name, ALL) for name in stage.cluster.names]
    first, second = stage.key_of(0), stage.key_of(1)
    results = stage.batch([Set(first, b"v"), Set(second, b"v", 500)], atomic=True)
    Client(stage, "n1").pipeline(("SELECT", "1"), ("SET", "other database", "v"))
    stage.wait(1.0)
    for stream in streams:
        *written, expired = stream.summary(0.0)
        assert sorted(written, key=lambda x: second in x) == [
            {first: results[0].version},
            {second: results[1].version},
        ]
        assert expired == {second: 0}
    Client(stage, "n1").pipeline(("HSET", "hash", "a", "1"))
    Client(stage, "n1").pipeline(("HSET", "hash", "b", "1"))
    assert [[*each] for each in streams[0].summary()] == [[b"hash"], [b"hash"]]


def test_stream_reports_eviction() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    writer = Client(stage, "n1")
    writer.pipeline(("CONFIG", "SET", "maxmemory", "1mb"), ("SET", "first", bytes(100_000)))
    stream = watch(stage, "n1", "key=first")
    writer.pipeline(*(("SET", f"k{number}", bytes(100_000)) for number in range(12)))
    assert stream.summary() == [{b"first": 0}]


def test_stream_resumes_on_any_node_after_its_node_is_killed() -> None:
    stage = Stage(durable=False, size=5, groups=1, replication=3)
    leader = stage.leader(0)
    stream = watch(stage, leader, ALL)
    others = stage.followers(0)
    stage.cluster.crash(leader, power=False)
    stage.wait(1.0)
    expected = [change(stage, key, others[0]) for key in (b"a", b"b", b"a")]
    for name in others:
        assert resume(stage, name, ALL, stream.cursor).summary() == expected


def test_stream_continues_through_failover_without_resync() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    others = stage.followers(0)
    streams = [watch(stage, name, "key=a") for name in others]
    stage.cluster.crash(stage.leader(0), power=False)
    stage.wait(1.0)
    expected = [change(stage, b"a", others[0])]
    stage.wait(3.0)
    assert [(each.summary(), each.ended) for each in streams] == [(expected, False)] * 3


def test_stream_continues_through_replica_move_without_resync() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    (spare,) = without_replica(stage)
    node = stage.node(stage.leader(0))
    leaving = next(name for name in stage.followers(0) if name != spare)
    stream = watch(stage, spare, ALL)
    expected = list[dict[bytes, int]]()
    node.removals.submit(RemoveRequest((leaving,)), node.now() + 5)
    while not stage.node(spare).replicas or len(expected) < 20:
        expected.append(change(stage, b"a", spare))
        stage.wait(0.02)
    expected.append(change(stage, b"b", spare))
    assert stream.summary(1.5) == expected


def test_stream_bridges_snapshot_with_history_of_leader() -> None:
    stage = Stage(durable=False, groups=1)
    leader = stage.leader(0)
    follower = stage.followers(0)[0]
    stream = watch(stage, follower, ALL)
    limit_log(stage.node(leader).replicas[0].raft, 100_000)
    stage.isolate(follower)
    expected = [{b"a": stage.set(b"a", bytes(60_000), leader).version} for _ in range(40)]
    stage.wait(0.1)
    stage.cluster.network.reset(leader, follower)
    stage.cluster.network.heal()
    stage.until(lambda: stage.node(follower).replicas[0].raft.snapshots.received > 0)
    assert stream.summary(1.0) == expected


def test_stream_ends_on_cut_off_node() -> None:
    stage = Stage(durable=False, groups=1)
    leader = stage.leader(0)
    stream = watch(stage, leader, ALL)
    assert {each.kind for each in stream.events(2.0)} == {"progress"}
    stage.isolate(leader)
    stream.events(1.0)
    assert (stream.events(2.5), stream.ended) == ([], True)
    assert PendingRequest(stage, leader, "/v1/watch?key=a&timeout=1s").status() == 503


def test_cursor_of_other_stream_or_from_the_future_causes_resync() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    cursor = watch(stage, "n1", "key=a").cursor
    node = stage.node()
    context = context_of(node.peers.membership.cluster_id, b"a", False, 0)
    end = node.watches.recorder.history(0).end
    assert (
        resume(stage, "n1", "key=a", encode_cursor(context, encode_positions([end]))).summary()
        == []
    )
    future = encode_cursor(context, encode_positions([replace(end, index=end.index + 10**6)]))
    other_term = encode_cursor(context, encode_positions([replace(end, term=end.term + 1)]))
    for query, text in (
        ("key=b", cursor),
        ("prefix=a", cursor),
        ("key=a", future),
        ("key=a", other_term),
    ):
        assert resume(stage, "n1", query, text).summary() == ["invalid-cursor"]


def test_forced_recovery_invalidates_all_earlier_cursors() -> None:
    """A client whose cursor precedes the lost entries may still have read their values."""
    stage = Stage(durable=False, groups=1)
    leader = stage.leader(0)
    survivor, other = stage.followers(0)
    stream = watch(stage, leader, ALL)
    before = stream.cursor
    stage.isolate(survivor)
    lost = change(stage, b"lost", leader)
    assert stream.summary(0.1) == [lost]
    for name in (leader, other):
        stage.cluster.lose_permanently(name, power=True)
    stage.wait(2.5)
    assert stage.node(survivor).forced_recovery.force([leader, other]) == [0]
    stage.wait(1.0)
    for _ in range(10):
        change(stage, b"new", survivor)
    for cursor in (stream.cursor, before):
        assert resume(stage, survivor, ALL, cursor).summary() in (["invalid-cursor"], ["too-old"])


def test_restored_disk_invalidates_cursor_with_reused_term() -> None:
    stage = Stage(size=1, groups=1)
    stage.cluster.crash("n1", power=True)
    copy = stage.cluster.disks["n1"].contents()
    streams = list[PendingRequest]()
    for key in (b"lost", b"new"):
        if streams:
            stage.cluster.restore("n1", copy)
        stage.cluster.start("n1")
        stage.until(stage.ready)
        streams.append(watch(stage, "n1", ALL))
        expected = [change(stage, key) for _ in range(5)]
        assert streams[-1].summary() == expected
    assert resume(stage, "n1", ALL, streams[0].cursor).summary() == ["invalid-cursor"]


def test_new_stream_waits_for_leader_until_its_timeout() -> None:
    stage = Stage(durable=False, groups=1)
    stage.isolate("n1")
    stream = PendingRequest(stage, "n1", "/v1/watch?key=a&timeout=30s")
    stage.wait(6.0)
    stage.cluster.network.heal()
    assert stream.summary() == ["start"]


def test_group_that_restarts_empty_causes_resync() -> None:
    stage = Stage(durable=False, groups=1, replication=1)
    holder = stage.leader(0)
    other = without_replica(stage)[0]
    stream = watch(stage, other, ALL)
    before = stream.cursor
    stage.cluster.crash(holder, power=False)
    stage.cluster.start(holder)
    stage.until(stage.ready)
    assert stream.summary(1.0) == ["too-old"]
    expected = [change(stage, b"a", other) for _ in range(20)]
    assert stream.summary() == expected
    assert resume(stage, holder, ALL, before).summary() in (["invalid-cursor"], ["too-old"])


def test_flush_causes_resync_live_and_on_replay() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    stream = watch(stage, "n1", "key=a")
    before = stream.cursor
    stage.submit(Clear(), 0)
    after = change(stage, b"a")
    assert stream.summary() == ["flush", after]
    assert resume(stage, "n1", "key=a", before).summary() == ["flush"]


def test_flush_queues_no_events() -> None:
    """An event for each prefix and group would block the event loop for seconds."""
    stage = Stage(durable=False, size=1)
    stalled = watch(stage, "n1", ALL)
    stalled.set_reading(False)
    for _ in range(10):
        stage.batch([Set(b"%01000d" % number, b"v") for number in range(20)])
    Client(stage, "n1").pipeline(("FLUSHALL",))
    assert stage.node().watches.queued_bytes == 0
    stalled.set_reading(True)
    assert [each for each in stalled.summary() if isinstance(each, str)] == ["flush"]


def test_entry_with_too_many_matches_resyncs_only_matching_prefixes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watchers, "MAX_EXTRA_MATCHES", 5)
    stage = Stage(durable=False, size=1, groups=1)
    queries = ("prefix=a", "prefix=aa", "prefix=aaa", "prefix=b", "prefix=ab", "key=b")
    streams = [watch(stage, "n1", query) for query in queries]
    keys = [b"aaa%d" % number for number in range(5)]
    last = stage.batch([Set(key, b"v") for key in (*keys, b"b")])[-1]
    expected = [["slow"]] * 4 + [[], [{b"b": last.version}]]
    assert [each.summary() for each in streams] == expected


def test_replay_is_written_in_bounded_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """With many groups, an event is much larger than its record, because of the cursor."""
    monkeypatch.setattr(watchers, "TAKE_BYTES", 2000)
    stage = Stage(durable=False, size=1, groups=1)
    cursor = watch(stage, "n1", ALL).cursor
    expected = [change(stage, b"a") for _ in range(20)]
    stream = resume(stage, "n1", ALL, cursor)
    assert stream.summary() == expected
    assert max(chunk.count(b"event: change") for chunk in stream.data.split(b"\r\n")) < 8


def test_history_is_bounded_and_old_cursor_causes_resync() -> None:
    stage = Stage(durable=False, size=1, groups=1, max_watch_history=1000)
    stream = watch(stage, "n1", ALL)
    before = stream.cursor
    expected = [change(stage, b"a") for _ in range(10)]
    assert stream.summary() == expected
    assert 0 < stage.node().watches.counters.history_bytes() <= 1000
    assert resume(stage, "n1", ALL, before).summary() == ["too-old"]


def test_unread_stream_is_bounded_and_does_not_affect_others() -> None:
    stage = Stage(durable=False, size=1, groups=1, max_watch_buffer="100kb")
    stalled = watch(stage, "n1", ALL)
    reading = watch(stage, "n1", ALL)
    stalled.set_reading(False)
    for _ in range(30):
        stage.batch([Set(b"%01000d" % number, b"v") for number in range(10)])
    assert len(reading.summary()) == 30
    assert 0 < stage.node().watches.queued_bytes <= 100 * 1024
    stalled.set_reading(True)
    *received, last = stalled.summary()
    assert (len(received) < 10, last, stage.node().watches.queued_bytes) == (True, "slow", 0)


def test_recording_stops_after_retention() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3, watch_retention=1)
    tables = [replica.machine.cache.table for _, replica in stage.cluster.replicas(0)]
    assert all(table.changed is None for table in tables)
    stream = watch(stage, without_replica(stage)[0], "key=a")
    assert all(table.changed == [] for table in tables)
    stream.close()
    stage.wait(4.0)
    assert all(table.changed is None for table in tables)
    change(stage, b"a")
    assert resume(stage, "n1", "key=a", stream.cursor).summary() == ["too-old"]


def test_stream_continues_if_its_source_detaches_during_a_confirmation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A source that restarts its history detaches from the replica and attaches to it again."""
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    (spare,) = without_replica(stage)
    stream = watch(stage, spare, ALL)
    synchronize = Recorder._synchronize

    def reattach_once(self: Recorder, recording: Any, *arguments: Any) -> bool:
        if recording.readers:
            monkeypatch.undo()
            self._detach(recording)
            self._choose_source(recording)
        return synchronize(self, recording, *arguments)

    monkeypatch.setattr(Recorder, "_synchronize", reattach_once)
    stage.until(lambda: Recorder._synchronize is synchronize)
    expected = [change(stage, b"a", spare)]
    assert stream.summary(2.0) == expected
    assert not stage.scheduler.violations
