"""Connections between nodes (guarantees 1, 6, 11 and 12)."""

from __future__ import annotations

from raftcache.raft import messages as wire
from raftcache.raft.messages import Payload
from raftcache.raft.transport.identity import Remembered
from raftcache.raft.transport.peers import ALIVE_S
from tests.support.raft.peers import LIMIT, Net, admitted
from tests.support.raft.scenario import scenario


@scenario("peer-authentication")
def test_who_has_the_certificate_of_another_does_not_pass_for_a_peer(guarded: bool) -> None:
    """PySyncObj believes whoever says that it is a member."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    intruder = net.caller("mallory", owner="mallory")
    intruder.introduce()
    net.run(0.1)
    assert net.peers["b"].connected("a") is not guarded
    assert bool(intruder.heard) is not guarded, "it was told who is here"


@scenario("frame-limit")
def test_a_frame_beyond_the_limit_is_not_waited_for(guarded: bool) -> None:
    """Announced by its length alone, nothing of it is collected."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    peer = admitted(net, "a")
    peer.stream.send((2**31).to_bytes(wire.LENGTH_BYTES, "little") + bytes(LIMIT))
    net.run(0.1)
    assert peer.closed is guarded
    if not guarded:
        (link,) = net.peers["b"]._all
        assert sum(map(len, link._pieces)) > LIMIT, "it grows for as long as anything comes"


@scenario("one-connection")
def test_an_old_connection_is_not_heard_beside_the_new_one(guarded: bool) -> None:
    """PySyncObj goes on to hear it. What was sent on it long ago arrives after what was sent
    later: an acknowledgement, say, of before a restart."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    old = admitted(net, "a")
    new = admitted(net, "x")
    new.tell(Payload(b"later"))
    net.run(0.1)
    old.tell(Payload(b"of long ago"))
    net.run(0.1)
    heard = net.events["b"].messages("a")
    assert heard == [Payload(b"later")] + ([] if guarded else [Payload(b"of long ago")])


@scenario("incarnation-order")
def test_the_connection_of_a_dead_process_replaces_nobody(guarded: bool) -> None:
    """A connection was on its way while its process died and started again. Were it to replace that
    of its successor, votes and acknowledgements of the dead would count."""
    net = Net("ab")
    net.start("b")
    net.run(0.1)
    for host, incarnation, welcome in (
        ("a", 2000, True),
        ("x", 1000, not guarded),
        ("y", 3000, True),
    ):
        net.run(ALIVE_S)  # the one before it was not heard for so long
        peer = admitted(net, host, incarnation=incarnation)
        assert peer.closed is not welcome
        if incarnation == 1000:
            assert net.peers["b"].incarnation_of("a") == (2000 if guarded else 1000)
    assert net.peers["b"].incarnation_of("a") == 3000


@scenario("living-peer")
def test_a_second_process_with_the_same_id_does_not_replace_the_first(guarded: bool) -> None:
    """A node of another cluster made from the same template, say, that was given b's address."""
    net = Net().start_all()
    admitted(net, "x")
    net.run(1.0)
    assert (net.events["b"].changes("a") == ["up"]) is guarded
    assert (net.events["a"].lost_state == 0) is guarded, "it must believe that it is outdated"


@scenario("cluster-id")
def test_nodes_of_two_clusters_made_from_one_template_do_not_talk(guarded: bool) -> None:
    """Names, ids and the secret are the same, and an address is wrong. a has lost its data and
    believes the majority, which is b and c."""
    net = Net("abcde")
    for name in "bcd":
        net.start(name, Remembered(cluster_id="this"))
    net.start("e", Remembered(cluster_id="other"))
    net.start("a")
    net.run(2.0)
    assert net.peers["d"].connected("e") is not guarded
    assert net.peers["a"].connected("e") is not guarded
    assert net.peers["a"].connected("b")
    if guarded:
        assert net.peers["a"].membership.cluster_id == "this"


@scenario("known-starts")
def test_a_node_hears_that_its_data_are_older_than_its_promises(guarded: bool) -> None:
    """A directory was restored from a copy made before the last start."""
    net = Net().start_all()
    copy = net.peers["a"].membership.remembered
    for _ in range(2):
        net.runtimes["a"].process.crash()
        net.run(0.1)
        net.start("a", net.peers["a"].membership.remembered)
        net.run(1.0)
        assert net.events["a"].lost_state == 0 and net.peers["a"].connected("b")
    net.runtimes["a"].process.crash()
    net.run(0.1)
    net.start("a", copy)
    net.run(1.0)
    assert net.events["a"].lost_state == (1 if guarded else 0)
    assert net.peers["a"].connected("b") and net.peers["a"].connected("c")
