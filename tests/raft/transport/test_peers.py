"""Tests for peer connections: one authenticated connection per pair, with all others rejected.

PySyncObj unpickles data from any TCP connection, trusts a peer's claimed identity, keeps reading
superseded connections, and does not limit frame sizes. All tests use the simulated network, except
the one for real sockets.
"""

import asyncio
import contextlib
import pickle
from typing import Any

import msgspec
import pytest

from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft import messages as wire
from raftcache.raft.member_list import MemberList
from raftcache.raft.messages import Payload, WireError, frame
from raftcache.raft.transport import link as link_module
from raftcache.raft.transport.identity import Membership, MembershipState
from raftcache.raft.transport.link import ATTACHMENT_BYTES, HANDSHAKE_TIMEOUT_S
from raftcache.raft.transport.peers import MAX_HANDSHAKES, READ_TIMEOUT_S, Peers
from raftcache.runtime.effects import AsyncioRuntime, Runtime
from raftcache.runtime.mutual_tls import Credentials
from tests.support.logs import logs, reasons
from tests.support.raft.peers import (
    INTRODUCTION,
    LIMIT,
    PORT,
    WITH_SECRET,
    Events,
    Intruder,
    Net,
    connect_authenticated,
    hello,
    options,
)

__all__ = ["logs"]


# -- handshake


def test_each_pair_connects_once() -> None:
    net = Net("abcde").start_all()
    for name in net.names:
        for other in net.names:
            if name != other:
                assert net.events[name].changes(other) == ["up"]
    net.run(30.0)
    for name in net.names:
        assert all(
            net.events[name].changes(other) == ["up"] for other in net.names if other != name
        )


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        ({"credentials": Credentials((b"another",))}, "the peer has a different cluster secret"),
        ({"credentials": Credentials()}, "peer has no credentials, this node has a"),
        ({"cluster": "other"}, "cluster is "),
        (
            {"bootstrap_digest": "other"},
            "peer has different members, colocate_prefixes or replication settings",
        ),
    ],
)
@pytest.mark.parametrize("faulty", ["a", "c"])
def test_misconfigured_node_is_rejected_with_reason(
    overrides: dict[str, Any], reason: str, faulty: str, logs: list[dict[str, Any]]
) -> None:
    """The node is rejected as both dialer and acceptor, and other nodes are unaffected."""
    net = Net()
    for name in net.names:
        net.start(name, **(overrides if name == faulty else {}))
    net.run(3.0)
    for name in net.names:
        for other in net.names:
            if name != other:
                assert net.peers[name].connected(other) is (faulty not in (name, other))
    assert reason in reasons(logs)
    assert net.events[faulty].history == []


def test_nodes_without_credentials_connect_without_tls() -> None:
    """The settings allow this only on loopback addresses."""
    net = Net("ab")
    for name in "ab":
        net.start(name, credentials=Credentials())
    net.run(1.0)
    assert net.peers["a"].connected("b") and net.peers["b"].connected("a")


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        ({"magic": "other"}, f"protocol 'other' version {wire.PROTOCOL_VERSION}"),
        ({"version": 99}, "protocol 'raftcache-peer' version 99"),
        ({"cluster": "other"}, "cluster is 'other' on the peer"),
        ({"receiver": "c"}, "connection from 'a' to 'c'"),
        ({"sender": "no name"}, "connection from 'no name' to 'b'"),
        ({"sender": "b"}, "connection from 'b' to 'b'"),
    ],
)
def test_invalid_hello_is_rejected_without_side_effects(
    overrides: dict[str, Any], reason: str, logs: list[dict[str, Any]]
) -> None:
    net = Net().start_all()
    before = {name: list(net.events[name].history) for name in net.names}
    intruder = net.intruder("b")
    assert intruder.transport is not None and not intruder.closed
    intruder.send_frames(hello(**overrides))
    net.run(0.1)
    assert intruder.closed
    assert reason in reasons(logs)
    anonymous = wire.frame(hello(cluster="", sender="", receiver="", auth_methods=()))
    expected = anonymous if "protocol" in reason else b""
    assert intruder.received == expected, "the node must not reveal its identity"
    assert {name: net.events[name].history for name in net.names} == before


@pytest.mark.parametrize("claim", [2**63, 2**64 - 1])
def test_out_of_range_incarnation_is_ignored(claim: int) -> None:
    """With an incarnation too large to encode, the node could never complete a handshake again."""
    net = Net().start_all()
    before = net.peers["b"].membership.state
    net.runtimes["a"].process.crash()
    net.run(2.0)
    connect_authenticated(net, "x", incarnations={"b": claim, "c": claim})
    assert net.peers["b"].membership.state == msgspec.structs.replace(
        before, known={**before.known, "a": INTRODUCTION.incarnation}
    )


@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize("seed", range(5))
def test_incarnation_increases_after_clock_is_set_back(
    name: str, seed: int, logs: list[dict[str, Any]]
) -> None:
    """Incarnations must increase across restarts (see ``recovery``).

    An authenticated peer's knowledge overrides the clock, so a rejection must not discard the
    peer's ``Introduction``. Regression test for simulator seed 311501.
    """
    net = Net("ab", seed).start_all()
    other = "ab".replace(name, "")
    later = net.peers[name].membership.incarnation
    net.runtimes[name].process.crash()
    net.run(0.1)
    net.start(name, clock_error_s=-3600.0)
    assert net.peers[name].membership.incarnation < later
    net.run(3.0)
    assert net.peers[name].connected(other)
    assert net.peers[name].membership.incarnation > later
    assert reasons(logs).count("an earlier process of this node used a higher") == 1
    assert reasons(logs).count("connection from a stale incarnation") <= 1


def test_raised_incarnation_applies_to_all_connections() -> None:
    """Node c connects to b before a reveals that b's incarnation is too low.

    If that connection stayed open, c would discard b's votes once it learned the new incarnation.
    Regression test for simulator seed 200036.
    """
    net = Net().start_all()
    earlier = net.peers["b"].membership.incarnation
    for name in "bc":
        net.runtimes[name].process.crash()
    net.network.partition([["a"], ["b", "c"]])
    net.start("c")
    net.start("b", clock_error_s=-3600.0)
    stale = net.peers["b"].membership.incarnation
    net.run(1.0)
    assert net.peers["c"].incarnation_of("b") == stale < earlier
    net.network.heal()
    net.run(20.0)
    assert net.peers["b"].membership.incarnation > earlier
    for name in "ac":
        assert net.peers[name].incarnation_of("b") == net.peers["b"].membership.incarnation


# -- frames


def test_handshake_rejects_a_pre_release_peer(logs: list[dict[str, Any]]) -> None:
    net = Net().start_all()
    peer = net.intruder("b")
    peer.send_frames(
        msgspec.msgpack.encode(["raftcache", 16, "cluster", "a", "b", bytes(32), ["secret"]])
    )
    net.run(0.1)
    assert peer.closed
    assert "unsupported peer protocol 'raftcache' version 16" in reasons(logs)


GARBAGE = [
    b"\x00" * 64,
    b"\xff" * 64,
    b"GET / HTTP/1.1\r\nHost: b\r\n\r\n",
    frame(b"not a hello"),
    frame(pickle.dumps({"type": "append_entries", "term": 9})),
    frame(wire.encode_body([Payload(b"x")])),
    frame(wire.encode_body(INTRODUCTION)),
    frame(b"\x9f" + b"\x91" * 4000),
    (wire.HANDSHAKE_FRAME_BYTES + 1).to_bytes(4, "little"),
]


@pytest.mark.parametrize("garbage", GARBAGE, ids=range(len(GARBAGE)))
def test_garbage_before_authentication_is_rejected(garbage: bytes) -> None:
    net = Net().start_all()
    before = {name: list(net.events[name].history) for name in net.names}
    intruder = net.intruder("b")
    assert intruder.transport is not None
    intruder.transport.write(garbage)
    net.run(0.1)
    assert intruder.closed
    assert {name: net.events[name].history for name in net.names} == before


def test_stalled_handshake_times_out() -> None:
    net = Net().start_all()
    silent = net.intruder("b", "silent")
    halfway = net.intruder("b", "halfway")
    halfway.send_frames(hello())
    net.run(HANDSHAKE_TIMEOUT_S - 0.5)
    assert not silent.closed and not halfway.closed
    net.run(1.5)
    assert silent.closed and halfway.closed


def test_unauthenticated_connections_are_limited_and_spare_peers() -> None:
    net = Net().start_all()
    before = {name: list(net.events[name].history) for name in net.names}
    silent = [net.intruder("b", f"silent{number}") for number in range(3)]
    flood = [Intruder() for _ in range(MAX_HANDSHAKES)]

    async def connect() -> None:
        for each in flood:
            await net.runtimes["silent0"].connect("b", PORT, lambda each=each: each)

    net.runtimes["silent0"].spawn(connect(), "connect")
    net.run(0.5)
    assert [each.closed for each in silent[1:]] == [False] * 2  # one per address
    assert sum(not each.closed for each in (*silent, *flood)) == MAX_HANDSHAKES
    assert {name: net.events[name].history for name in net.names} == before


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [1, 100])
def test_peer_connects_during_connection_flood(hosts: int) -> None:
    """With a 10 ms round trip, more than ``MAX_HANDSHAKES`` connections arrive per handshake."""
    net = Net()
    net.network.latency = 0.005
    net.start("c")
    flooding = [net.runtime(f"mallory{number}") for number in range(hosts)]

    async def flood(runtime: SimRuntime) -> None:
        with contextlib.suppress(ConnectionError):
            await runtime.connect("c", PORT, Intruder)

    def schedule_next(number: int) -> None:
        runtime = flooding[number % hosts]
        runtime.spawn(flood(runtime), "flood")
        net.scheduler.call_later(0.0002, schedule_next, number + 1)

    schedule_next(0)
    net.run(0.1)
    net.start("a")
    net.run(2.0)
    assert net.peers["a"].connected("c") and net.peers["c"].connected("a")


def test_oversized_frame_closes_connection() -> None:
    """The length prefix alone triggers the error, before any data is buffered."""
    net = Net("ab").start_all()
    (link,) = net.peers["a"]._open_links
    link.stream.send((LIMIT + 1).to_bytes(4, "little"))
    net.run(0.01)
    assert net.events["b"].changes("a") == ["up", "down"]
    net.run(2.0)
    assert net.events["b"].changes("a") == ["up", "down", "up"]


def test_oversized_message_is_not_skipped(logs: list[dict[str, Any]]) -> None:
    """Later messages must not overtake a dropped one, so the connection is closed."""
    net = Net("ab").start_all()
    for payload in (b"one", b"x" * (LIMIT + 1), b"three"):
        net.peers["a"].send("b", Payload(payload))
    net.run(0.01)
    assert net.events["b"].messages("a") in ([], [Payload(b"one")])
    assert any("frame limit" in str(entry["event"]) for entry in logs)
    net.run(2.0)
    assert net.peers["a"].connected("b")


def test_large_batch_is_split_into_several_frames() -> None:
    net = Net("ab").start_all()
    sent = [Payload(b"%03d" % i * 10_000) for i in range(40)]
    for message in sent:
        net.peers["a"].send("b", message)
    net.run(1.0)
    assert net.events["b"].messages("a") == sent


@pytest.mark.parametrize("split_probability", [0.0, 1.0])
def test_attachments_restore_messages_in_order(split_probability: float) -> None:
    net = Net("ab").start_all()
    net.network.split_probability = split_probability
    received: list[wire.Message] = []
    net.peers["b"].groups[1] = lambda _, message: received.append(message)
    one = b"1" * ATTACHMENT_BYTES
    two = b"2" * (ATTACHMENT_BYTES + 1)
    entries = [(one, 1), (b"small", 1), (two, 2)]
    sent: list[wire.Message] = [
        wire.Append(1, 2, 0, 0, 0, [*entries], 0),
        wire.TimeoutNow(1, 2),
        wire.SnapshotChunk(1, 2, 3, 2, 2, b"", 0, two, False, b""),
    ]
    payloads = [Payload(b""), Payload(one)]
    body, attachments = wire.encode_messages([*sent, *payloads], ATTACHMENT_BYTES)
    assert len(body) < 200 and attachments == [one, two, two, one]
    for message in [*sent, *payloads] * 2:
        net.peers["a"].send("b", message)
    net.run(1.0)
    assert received == sent * 2 and sent[0] == wire.Append(1, 2, 0, 0, 0, entries, 0)
    assert net.events["b"].messages("a") == [Payload(b""), Payload(one)] * 2


@pytest.mark.parametrize(
    "messages",
    [
        [Payload(b""), wire.Attachments([])],
        [Payload(b""), wire.Attachments([(0, 0, 0)])],
        [Payload(b""), wire.Attachments([(0, 0, -1)])],
        [Payload(b""), wire.Attachments([(0, 0, LIMIT // 2)] * 2)],
        [Payload(b""), wire.Attachments([(1, 0, 1)])],
        [Payload(b""), wire.Attachments([(-1, 0, 1)])],
        [wire.TimeoutNow(1, 1), wire.Attachments([(0, 0, 1)])],
        [wire.Append(1, 1, 0, 0, 0, [(b"", 1)], 0), wire.Attachments([(0, 1, 1)])],
        [wire.Attachments([(1, 0, 1)]), Payload(b"")],
    ],
)
def test_malformed_attachments_close_connection(messages: list[wire.Message]) -> None:
    net = Net("ab").start_all()
    (link,) = net.peers["a"]._open_links
    link.write_frame(wire.encode_body(messages), [b"x"])
    net.run(0.01)
    assert net.events["b"].changes("a") == ["up", "down"]
    assert not net.events["b"].messages("a")


def test_message_rejected_by_receiver_closes_connection(
    logs: list[dict[str, Any]],
) -> None:
    net = Net("ab").start_all()
    net.events["b"].reject = Payload(b"rejected")
    net.peers["a"].send("b", Payload(b"before"))
    net.peers["a"].send("b", Payload(b"rejected"))
    net.peers["a"].send("b", Payload(b"after"))
    net.run(0.01)
    assert net.events["b"].messages("a") == [Payload(b"before")]
    assert net.events["b"].changes("a") == ["up", "down"]
    assert "rejected by the test" in reasons(logs)


def test_messages_are_routed_by_group() -> None:
    net = Net("ab").start_all()
    received: list[tuple[str, wire.Message]] = []

    def handler(node: str, message: wire.GroupMessage) -> None:
        received.append((node, message))

    net.peers["b"].groups[1] = handler
    net.peers["a"].send("b", wire.TimeoutNow(1, 1))
    net.run(0.01)
    assert received == [("a", wire.TimeoutNow(1, 1))]
    assert net.events["b"].changes("a") == ["up"]
    net.peers["a"].send("b", wire.TimeoutNow(2, 1))
    net.run(0.01)
    assert net.events["b"].history[-1] == ("absent", "a", wire.TimeoutNow(2, 1))
    assert len(received) == 1


def test_messages_in_one_tick_share_frame() -> None:
    net = Net("ab").start_all()
    net.network.split_probability = 0.0
    (link,) = net.peers["a"]._open_links
    frames: list[int] = []
    write = link.write_frame
    link.write_frame = lambda *args: (frames.append(len(args[0])), write(*args))[1]  # type: ignore[method-assign]
    sent = [Payload(b"%d" % i) for i in range(50)]
    for message in sent:
        net.peers["a"].send("b", message)
    net.run(0.01)
    assert len(frames) == 1
    assert net.events["b"].messages("a") == sent


def test_message_order_survives_stream_fragmentation() -> None:
    for seed in range(10):
        net = Net("ab", seed)
        net.network.split_probability = 1.0
        net.start_all()
        rng = net.scheduler.make_rng("test")
        sent = []
        for i in range(200):
            sent.append(Payload(b"%d" % i * rng.randint(1, 50)))
            net.peers["a"].send("b", sent[-1])
            if rng.random() < 0.3:
                net.run(0.0005)
        net.run(1.0)
        assert net.events["b"].messages("a") == sent


def test_send_to_disconnected_node_fails() -> None:
    net = Net("ab")
    net.start("a")
    net.run(0.5)
    assert net.peers["a"].send("b", Payload(b"x")) is False
    assert net.peers["a"].send("unknown", Payload(b"x")) is False
    net.start("b")
    net.run(2.0)
    assert net.events["b"].messages("a") == [], "messages must not be queued while disconnected"


# -- connection lifecycle


def test_lost_connection_is_reestablished() -> None:
    net = Net().start_all()
    net.network.reset("a", "b")
    net.run(1.0)
    assert net.events["a"].changes("b") == ["up", "down", "up"]
    assert net.events["b"].changes("a") == ["up", "down", "up"]
    assert net.events["c"].changes("a") == ["up"]


def test_lost_connection_drops_only_suffix_of_messages() -> None:
    net = Net("ab").start_all()
    for i in range(100):
        net.peers["a"].send("b", Payload(b"%d" % i))
        if i == 60:
            net.network.reset("a", "b")
        net.run(0.0001)
    net.run(1.0)
    numbers = [int(m.data) for m in net.events["b"].messages("a") if isinstance(m, Payload)]
    first = [i for i in numbers if i <= 60]
    assert first == list(range(len(first)))
    assert numbers == sorted(numbers)


def test_new_connection_replaces_old_one() -> None:
    """Node a loses power without closing its connection.

    Node b notices when a reconnects, and must ignore the old connection from then on.
    """
    net = Net("ab").start_all()
    old_b = net.runtimes["a"]
    net.network.block("a", "b")
    net.peers["a"].send("b", Payload(b"of the old connection"))
    net.run(0.01)
    old_b.process.crash(power=True)
    net.run(0.1)
    net.network.unblock(("a", "b"))
    net.start("a")
    net.run(2.0)
    assert net.events["b"].changes("a") == ["up", "down", "up"]
    assert net.peers["b"].connected("a")
    net.peers["a"].send("b", Payload(b"of the new one"))
    net.run(0.1)
    assert net.events["b"].messages("a") == [Payload(b"of the new one")]
    net.run(20.0)
    assert net.events["b"].changes("a") == ["up", "down", "up"]


def test_silent_connection_is_closed() -> None:
    """The connection is half-open: no data arrives and no error is reported."""
    net = Net("ab").start_all()
    net.network.tcp_timeout = 1000.0
    net.network.partition(["a", "b"])
    net.run(READ_TIMEOUT_S - 1.0)
    assert net.peers["a"].connected("b")
    net.run(2.0)
    assert not net.peers["a"].connected("b") and not net.peers["b"].connected("a")
    assert (
        net.peers["a"].disconnect_reason("b")
        == net.peers["b"].disconnect_reason("a")
        == "peer is not responding"
    )
    net.network.heal()
    net.run(5.0)
    assert net.peers["a"].connected("b")


def test_hung_node_is_reported_as_not_responding() -> None:
    """The kernel still accepts connections, so the reason must not refer to the peer's log."""
    net = Net("ab")

    async def hang() -> None:
        await net.runtime("b").listen("0.0.0.0", PORT, asyncio.Protocol)

    net.start("a").runtime.spawn(hang(), "hang")
    net.run(HANDSHAKE_TIMEOUT_S + 2.0)
    assert net.peers["a"].disconnect_reason("b") == "peer is not responding"


def test_idle_connection_is_kept_alive() -> None:
    net = Net("ab").start_all()
    net.run(10 * READ_TIMEOUT_S)
    assert net.events["a"].changes("b") == ["up"]


def test_late_starting_node_connects_promptly() -> None:
    net = Net("ab")
    net.start("a")
    net.run(60.0)
    net.start("b")
    net.run(1.0)
    assert net.peers["a"].connected("b"), "the backoff must be bounded"


def test_stalled_peer_is_congested_until_it_drains(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Backpressure makes Raft stop sending, which bounds the memory used for buffers."""
    monkeypatch.setattr(link_module, "WRITE_HIGH_WATER_BYTES", 100_000)
    net = Net("ab").start_all()
    net.network.block("a", "b")
    for _ in range(10):
        net.peers["a"].send("b", Payload(b"x" * 100_000))
        net.run(0.001)
    assert ("congested", "b", True) in net.events["a"].history
    assert ("congested", "b", False) not in net.events["a"].history
    net.network.unblock(("a", "b"))
    net.run(3.0)
    assert net.events["a"].history[-1] != ("congested", "b", True)
    assert ("congested", "b", False) in net.events["a"].history
    assert len(net.events["b"].messages("a")) == 10


def test_stop_flushes_closes_and_stops_dialing() -> None:
    net = Net("ab").start_all()
    net.peers["a"].send("b", Payload(b"last words"))
    net.peers["a"].stop()
    net.run(0.5)
    assert net.events["b"].messages("a") == [Payload(b"last words")]
    assert net.events["b"].changes("a") == ["up", "down"]
    net.run(5.0)
    assert not net.peers["a"].connected("b") and not net.peers["b"].connected("a")


# -- real sockets


async def wait_for(predicate: Any) -> None:
    async with asyncio.timeout(5.0):
        while not predicate():
            await asyncio.sleep(0.002)


async def test_peers_work_over_real_sockets() -> None:
    runtime: Runtime = AsyncioRuntime()
    events = {name: Events() for name in "ab"}
    tls = {name: runtime.tls(WITH_SECRET, "cluster", name) for name in "ab"}
    low = Peers(runtime, options("b", "ab", tls["b"]), events["b"])
    port = await low.start("127.0.0.1", 0)
    high = Peers(
        runtime, options("a", "ab", tls["a"], seeds={"b": ("127.0.0.1", port)}), events["a"]
    )
    await high.start("127.0.0.1", 0)
    await wait_for(lambda: high.connected("b") and low.connected("a"))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(frame(pickle.dumps("garbage")))
    async with asyncio.timeout(5.0):
        assert await reader.read() == b""
    writer.close()
    sent = [Payload(b"%d" % i * 1000) for i in range(300)]
    for message in sent:
        high.send("b", message)
    await wait_for(lambda: len(events["b"].messages("a")) == 300)
    assert events["b"].messages("a") == sent
    assert events["b"].changes("a") == ["up"]
    high.stop()
    await wait_for(lambda: events["b"].changes("a") == ["up", "down"])
    low.stop()


def test_recording_lost_incarnation_covers_earlier_ones() -> None:
    """A peer restored from a backup may know only an earlier incarnation.

    Recovering a second time while that peer recovers would leave no quorum. Regression test for
    simulator seed 704.
    """
    membership = Membership(
        "a", {"b", "c"}, 100, MembershipState(starts=[10]), lambda _: None, lambda _: False
    )
    assert membership.has_lost_incarnation(50)
    membership.record_lost_incarnation(50)
    assert not membership.has_lost_incarnation(50) and not membership.has_lost_incarnation(40)
    assert membership.has_lost_incarnation(60), "60 is later than the recovered incarnation"
    assert membership.incarnation == 100
    membership.record_lost_incarnation(200)
    assert membership.incarnation > 200 and not membership.has_lost_incarnation(100)


def test_restored_copy_gets_unique_incarnation_if_clock_is_behind() -> None:
    """Otherwise the rollback would go undetected. Regression test for simulator seed 3001414."""
    copy = MembershipState(starts=[1_000])
    before = Membership("a", {"b", "c"}, 10, copy, lambda _: None, lambda _: False)
    after = Membership("a", {"b", "c"}, 20, copy, lambda _: None, lambda _: False)
    assert 1_000 < before.incarnation != after.incarnation > 1_000
    assert Membership(
        "a", {"b", "c"}, 30, after.state, lambda _: None, lambda _: False
    ).has_lost_incarnation(before.incarnation)


def test_only_members_restarting_without_data_are_reported() -> None:
    """No member has a cluster ID before bootstrap, which must not be reported as data loss.

    An operator might otherwise force a recovery and discard acknowledged writes.
    """
    membership = Membership("a", {"b", "c"}, 1, MembershipState(), lambda _: None, lambda _: False)
    for node in "bc":
        membership.accepts_cluster_id(node, INTRODUCTION)
    membership.join("id", MemberList())
    assert membership.members_without_data == []
    membership.accepts_cluster_id("c", INTRODUCTION)
    with pytest.raises(WireError, match="peer has no data"):
        membership.check_cluster("")
    assert membership.members_without_data == ["c"]


def test_uninitialized_node_trusts_peer_that_bootstrapped_with_it() -> None:
    """If only one node has stored the cluster ID, no majority can ever confirm it."""
    membership = Membership(
        "a", {"b", "c"}, 100, MembershipState(starts=[10, 20]), lambda _: None, lambda _: False
    )
    introduction = msgspec.structs.replace(INTRODUCTION, cluster_id="id")
    assert not membership.accepts_cluster_id(
        "b", msgspec.structs.replace(introduction, incarnations={"a": 15})
    )
    assert membership.accepts_cluster_id(
        "b", msgspec.structs.replace(introduction, incarnations={"a": 20})
    )
