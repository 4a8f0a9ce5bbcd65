"""Scenarios for peer connections (guarantees 1, 6, 11 and 12)."""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.messages import Payload
from raftcache.raft.transport.identity import MembershipState
from raftcache.raft.transport.peers import LIVENESS_WINDOW_S
from tests.support.raft.peers import LIMIT, Net, connect_authenticated
from tests.support.raft.scenario import scenario


def restart(net: Net, name: str, state: MembershipState) -> None:
    """Crash ``name`` and start it again with ``state`` on its disk."""
    net.runtimes[name].process.crash()
    net.run(LIVENESS_WINDOW_S)
    net.start(name, state)


@scenario("peer-authentication")
def test_certificate_of_other_node_cannot_impersonate_peer(guarded: bool) -> None:
    """PySyncObj trusts any connection that claims to be a member."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    intruder = net.fake_peer("mallory", owner="mallory")
    intruder.introduce()
    net.run(0.1)
    assert net.peers["b"].connected("a") is not guarded
    assert bool(intruder.decrypted) is not guarded, "the node revealed its identity"


@scenario("frame-limit")
def test_oversized_frame_is_not_buffered(guarded: bool) -> None:
    """The length prefix alone causes the rejection."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    peer = connect_authenticated(net, "a")
    peer.stream.send((2**31).to_bytes(wire.LENGTH_BYTES, "little") + bytes(LIMIT + 1))
    net.run(0.1)
    assert peer.closed is guarded
    if not guarded:
        (link,) = net.peers["b"]._open_links
        assert sum(map(len, link._chunks)) > LIMIT, "the buffer must grow without bound"


@scenario("one-connection")
def test_old_connection_is_ignored_after_reconnect(guarded: bool) -> None:
    """PySyncObj keeps reading the old connection, which reorders messages.

    For example, an acknowledgment from before a restart could arrive after newer messages.
    """
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    old = connect_authenticated(net, "a")
    new = connect_authenticated(net, "x")
    new.send_messages(Payload(b"later"))
    net.run(0.1)
    old.send_messages(Payload(b"of long ago"))
    net.run(0.1)
    received = net.events["b"].messages("a")
    assert received == [Payload(b"later")] + ([] if guarded else [Payload(b"of long ago")])


@scenario("incarnation-order")
def test_connection_from_dead_process_is_rejected(guarded: bool) -> None:
    """A delayed connection arrives after its process has restarted.

    If it replaced the new connection, votes and acknowledgments of the dead process would count.
    """
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    for host, incarnation, accepted in (
        ("a", 2000, True),
        ("x", 1000, not guarded),
        ("y", 3000, True),
    ):
        net.run(LIVENESS_WINDOW_S)  # let the previous connection become inactive
        peer = connect_authenticated(net, host, incarnation=incarnation)
        assert peer.closed is not accepted
        if incarnation == 1000:
            assert net.peers["b"].incarnation_of("a") == (2000 if guarded else 1000)
    assert net.peers["b"].incarnation_of("a") == 3000


@scenario("duplicate-node-id")
def test_duplicate_node_id_does_not_replace_live_peer(guarded: bool) -> None:
    """An example is a node from a copied cluster configuration that was given b's address."""
    net = Net().start_all()
    connect_authenticated(net, "x")
    net.run(1.0)
    assert (net.events["b"].changes("a") == ["up"]) is guarded
    assert (net.events["a"].lost_state == 0) is guarded, (
        "a must not conclude that it has lost state"
    )


@scenario("cluster-id")
def test_clusters_with_same_configuration_do_not_connect(guarded: bool) -> None:
    """Both clusters have the same names, node IDs and secret, and one address is wrong.

    Node a has lost its data and adopts the cluster ID of the majority.
    """
    net = Net("abcde")
    for name in "bcd":
        net.start(name, MembershipState(cluster_id="this"))
    net.start("e", MembershipState(cluster_id="other"))
    net.start("a")
    net.run(2.0)
    assert net.peers["d"].connected("e") is not guarded
    assert net.peers["a"].connected("e") is not guarded
    assert net.peers["a"].connected("b")
    if guarded:
        assert net.peers["a"].membership.cluster_id == "this"


@scenario("stale-data-check")
def test_node_detects_restore_from_older_copy(guarded: bool) -> None:
    """The data directory is restored from a copy made before the last start."""
    net = Net().start_all()
    copy = net.peers["a"].membership.state
    for _ in range(2):
        net.runtimes["a"].process.crash()
        net.run(0.1)
        net.start("a", net.peers["a"].membership.state)
        net.run(1.0)
        assert net.events["a"].lost_state == 0 and net.peers["a"].connected("b")
    net.runtimes["a"].process.crash()
    net.run(0.1)
    net.start("a", copy)
    net.run(1.0)
    assert net.events["a"].lost_state == (1 if guarded else 0)
    assert net.peers["a"].connected("b") and net.peers["a"].connected("c")


def test_node_stays_disconnected_until_lost_state_is_recorded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A completed handshake would make the peer forget the lost incarnation."""
    net = Net("ab").start_all()
    copy = net.peers["a"].membership.state
    for _ in range(2):  # the second start lacks the record of the first
        net.runtimes["a"].process.crash()
        net.run(LIVENESS_WINDOW_S)
        net.start("a", copy)
        monkeypatch.setattr(net.events["a"], "on_lost_state", lambda: False)
        net.run(2.0)
    assert not net.peers["a"].connected("b")
    monkeypatch.undo()
    net.run(2.0)
    assert net.events["a"].lost_state == 1 and net.peers["a"].connected("b")


def test_restored_node_detects_loss_after_crash_during_handshake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer learns the new incarnation, but the node crashes before it records its loss."""
    net = Net("ab").start_all()
    copy = net.peers["a"].membership.state
    restart(net, "a", copy)
    net.run(2.0)
    restart(net, "a", copy)
    monkeypatch.setattr(net.events["a"], "on_lost_state", lambda: False)
    net.run(2.0)
    assert net.peers["b"].incarnations["a"] == net.peers["a"].membership.incarnation
    for name in "ba":
        restart(net, name, net.peers[name].membership.state)
    net.run(2.0)
    assert net.events["a"].lost_state == 1 and net.peers["a"].connected("b")
    restart(net, "a", net.peers["a"].membership.state)
    net.run(2.0)
    assert net.events["a"].lost_state == 0 and net.peers["a"].connected("b")
    assert not net.peers["b"].membership.state.superseded


def test_restored_node_detects_loss_if_witness_learns_of_restart_indirectly() -> None:
    """Only b knows the lost incarnation, and c reports the new one to b before a connects."""
    net = Net().start_all()
    copy = net.peers["a"].membership.state
    net.runtimes["c"].process.crash()
    restart(net, "a", copy)
    net.run(2.0)
    witness = net.peers["b"].membership
    restart(net, "a", copy)
    witness.merge_incarnations({"a": net.peers["a"].membership.incarnation}, "c")
    net.run(2.0)
    assert net.events["a"].lost_state == 1 and net.peers["a"].connected("b")


def test_restored_node_detects_loss_if_witness_learns_of_two_restarts_indirectly() -> None:
    """Node b was down during the lost run of a, and c reports that run and the next one to b."""
    net = Net().start_all()
    copy = net.peers["a"].membership.state
    net.runtimes["b"].process.crash()
    restart(net, "a", copy)
    net.run(2.0)
    lost = net.peers["a"].membership.incarnation
    for name in "ac":
        net.runtimes[name].process.crash()
    restart(net, "b", net.peers["b"].membership.state)
    net.start("a", copy)
    for incarnation in (lost, net.peers["a"].membership.incarnation):
        net.peers["b"].merge_incarnations({"a": incarnation}, "c")
    net.run(2.0)
    assert net.events["a"].lost_state == 1 and net.peers["a"].connected("b")
    assert not net.peers["b"].membership.state.superseded
