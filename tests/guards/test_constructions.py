"""Defects of PySyncObj that cannot occur, because the code that has them is not used:
``jepsen_like.guards.catalogue.CONSTRUCTIONS`` lists them. Those about outcomes are in
``test_outcomes``.
"""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import pysyncobj.pickle as core_pickle
import pytest
from pysyncobj.journal import FileJournal, MemoryJournal
from pysyncobj.serializer import Serializer

from raftcache.raft import messages as wire
from raftcache.raft import replication as transport
from raftcache.raft.options import RaftOptions
from raftcache.raft.pysyncobj.transport import CoreNode
from raftcache.storage import group_log as durable
from tests.support.raft.harness import GROUP, Cluster
from tests.support.raft.peers import Bomb, Net, Relay
from tests.support.raft.replication import divergent
from tests.support.raft.scenario import (
    SMALL_MESSAGES,
    TINY_LOG,
    construction,
    entries_sent,
    other_leader,
)


def eventful(c: Cluster) -> None:
    """Elections, a divergent tail, a snapshot sent, snapshots stored, a restart."""
    c.elect("a")
    c.isolate("a")
    c["a"].propose(b"lost")
    leader = c[other_leader(c, c["a"].term)]
    for i in range(150):
        c.write(leader.name, b"entry-%03d" % i)
    c.reconnect("a")
    c.converge()
    c.elect("a")
    c.crash("b")
    c.start("b")
    c.until(lambda: not c["b"].group.recovery.active)
    c.write("a", b"last")
    c.converge()
    assert sum(member.group.snapshots.received for member in c.members.values()) > 0


@construction("own-log-and-snapshots")
@pytest.mark.parametrize("on_disk", [True, False])
def test_pysyncobjs_journals_and_dumps_are_never_used(
    on_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither of PySyncObj's journals is ever made, no state is ever dumped or loaded by it, no
    offset is written anywhere."""

    def forbidden(*_arguments: Any, **_named: Any) -> None:
        raise AssertionError("PySyncObj's own")

    for owner in (FileJournal, MemoryJournal):
        monkeypatch.setattr(owner, "__init__", forbidden)
    monkeypatch.setattr(Serializer, "serialize", forbidden)
    monkeypatch.setattr(Serializer, "deserialize", forbidden)
    monkeypatch.setattr(durable, "SNAPSHOT_AFTER_BYTES", 1500)
    c = Cluster("abc", durable=on_disk, options=TINY_LOG)
    eventful(c)


class Named:
    """Unpickles as that member."""

    def __init__(self, name: str, position: int) -> None:
        self._of = name, position

    def __reduce__(self) -> tuple[type, tuple[str, int]]:
        return CoreNode, self._of


@construction("commits-nothing")
def test_pysyncobj_applies_no_entry_whatever_is_in_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """PySyncObj's regular commands are pickles, and it obeys membership entries though they
    are switched off: once it calls them committed. Let such entries pass the receiver's check, and
    let a leader commit them: nothing happens."""
    monkeypatch.setattr(transport, "check_commands", lambda entries: None)
    c, mark = Cluster("abc"), str(tmp_path / "exploded")
    leader = c.elect("a")
    log = leader.journal
    log.append(b"\x00" + pickle.dumps((0, (Bomb(mark),))), log.term)
    log.append(b"\x02" + pickle.dumps(["rem", "c", Named("c", 2)]), log.term)
    c.write("a", b"after")
    c.converge()
    c.flow(1.0)
    for member in c.members.values():
        core = member.group.engine._core
        assert member.state == [b"after"] and member.commit == 5
        assert core.raftCommitIndex == core.raftLastApplied == 1
        assert [node.id for node in core.otherNodes] == ["*"] and member.group.voters == c.names
    assert not os.path.exists(mark)


@construction("orders-now-or-never")
def test_an_order_to_campaign_that_could_not_be_followed_is_forgotten() -> None:
    """PySyncObj remembers an order to campaign that it could not follow, ignores its leader's
    heartbeats and follows it with a later tick, when nobody wants it any more. b has no connection
    left when it reads the order."""
    c = Cluster("abc")
    leader = c.elect("a")
    term = leader.term
    for other in "ac":
        c.hang_up("b", other)
    c["b"].group.on_message("a", wire.TimeoutNow(GROUP, term))
    c.turn()
    c.flow(0.1)
    for other in "ac":
        c.join("b", other)
    c.flow(1.0)
    c.write("a", b"x")
    assert leader.leads and leader.term == term


@construction("own-appends")
def test_nothing_is_sent_twice_on_a_connection() -> None:
    """The sender's half: PySyncObj rewinds to the acknowledged index at every acknowledgement, and
    goes on from there with the next heartbeat."""
    c = Cluster("abc", options=SMALL_MESSAGES)
    c.elect("a")
    c.sent.clear()
    c["a"].propose(*[b"entry-%02d" % i for i in range(18)])
    # Two of many messages have arrived, and the acknowledgement of the first; then there is more.
    c.deliver("a", "b", 2)
    c.deliver("b", "a", 1)
    c["a"].propose(b"one more")
    c.pass_time(2 * SMALL_MESSAGES.heartbeat_s)
    c.until(lambda: len(c["b"].state) == 19)
    sent = entries_sent(c, "a", "b")
    assert len(sent) == len(set(sent)) == 19


@construction("own-appends")
def test_a_divergent_follower_catches_up_over_many_messages() -> None:
    """Answers to messages that follow the one that conflicted must not overrule its answer.
    PySyncObj obeys the last, and sends the same again and again."""
    c = Cluster("abc", options=RaftOptions(max_append_bytes=20_000))
    leader = divergent(c, 50, [b"%04d" % i * 2_500 for i in range(52)])
    c.sent.clear()
    c.until(lambda: len(c["a"].state) == 52, limit_s=1.0)
    assert len(entries_sent(c, leader, "a")) <= 60


@construction("own-appends")
def test_a_follower_far_behind_is_sent_one_snapshot() -> None:
    """PySyncObj announces it again and again, for as long as its tick may take."""
    c = Cluster("abc", options=TINY_LOG)
    c.elect("a")
    c.isolate("a")
    leader = c[other_leader(c, c["a"].term)]
    for i in range(100):
        c.write(leader.name, b"entry-%d" % i)
    c.reconnect("a")
    c.converge()
    assert leader.group.snapshots.sent == 1


@construction("nothing-unpickled")
def test_pysyncobj_unpickles_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Snapshots included, which it is not told of."""

    def unpickle(_data: Any) -> None:
        raise AssertionError("unpickled")

    monkeypatch.setattr(core_pickle, "loads", unpickle)
    monkeypatch.setattr(core_pickle, "load", unpickle)
    c = Cluster("abc", options=TINY_LOG)
    eventful(c)


@construction("own-members")
def test_no_entry_and_no_peer_changes_pysyncobjs_members() -> None:
    """It has one other node, before and after a restart. Of every kind of entry only no-ops and our
    own commands and configurations enter a log, by append or by snapshot."""
    c = Cluster("abc", options=TINY_LOG)
    c.elect("a")
    b, before = c["b"], c["b"].log
    last, term = b.journal.last_index, b.term
    for kind in (b"", b"\x00", b"\x02", b"\x03", b"\x41", b"\x01more"):
        append = wire.Append(GROUP, term, last, term, 0, [(kind + b"...", term)], 0)
        with pytest.raises(wire.WireError, match=r"command of type|malformed configuration"):
            b.group.on_message("a", append)
        chunk = wire.SnapshotChunk(
            GROUP, term, last + 9, term, term, kind + b"...", 0, b"state", True
        )
        with pytest.raises(wire.WireError, match=r"command of type|malformed configuration"):
            b.group.on_message("a", chunk)
    assert b.log == before
    eventful(c)
    for member in c.members.values():
        others = {node.id for node in member.group.engine._core.otherNodes}
        assert others == {"*"} and member.group.voters == c.names
        assert member.group.engine._core.conf.dynamicMembershipChange is False


@construction("whole-entries")
@pytest.mark.parametrize("size", [70_000, 131_072 - 60, 1_000_000, 5_000_000])
def test_a_large_entry_arrives_whole_and_at_once(size: int) -> None:
    """PySyncObj pickles entries beyond its batch size and mistakes the last piece."""
    c = Cluster("abc")
    c.elect("a")
    payload = b"\xff\x00\x80" * (size // 3)
    c.sent.clear()
    c.write("a", b"before", payload, b"after")
    c.converge()
    assert c["b"].state == [b"before", payload, b"after"]
    assert len(entries_sent(c, "a", "b")) == 3


@construction("tls-records")
def test_replayed_frame_closes_the_connection() -> None:
    """PySyncObj accepts a frame that is replayed within a second, even with a password."""
    message = wire.Payload(bytes(5000))
    net = Net("ab", openssl=True)
    Relay.between(net, lambda data: 2 * data if len(data) > len(message.data) else data)
    net.run(0.3)
    net.peers["a"].send("b", message)
    net.run(0.005)
    assert len(net.events["b"].messages("a")) <= 1
    assert net.events["b"].changes("a")[:2] == ["up", "down"]
