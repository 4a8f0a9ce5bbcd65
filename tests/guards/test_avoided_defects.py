"""Tests for PySyncObj defects that cannot occur because the engine overrides or avoids the code.

``jepsen_like.guards.catalog.AVOIDED_DEFECTS`` lists them. Those about proposal outcomes are tested
in ``test_outcomes``.
"""

import os
import pickle
from pathlib import Path
from typing import Any

import pysyncobj.pickle as core_pickle
import pytest
from pysyncobj.journal import FileJournal, MemoryJournal
from pysyncobj.serializer import Serializer

from raftcache.raft import messages as wire
from raftcache.raft.options import RaftOptions
from raftcache.raft.replication import replication as transport
from raftcache.storage import group_log as durable
from tests.support.raft.harness import GROUP, TINY_LOG, RaftCluster
from tests.support.raft.peers import Net, PickleBomb, Relay
from tests.support.raft.replication import make_divergent
from tests.support.raft.scenario import (
    SMALL_MESSAGES,
    avoided_defect,
    entries_sent,
    wait_for_new_leader,
)


def run_mixed_workload(c: RaftCluster) -> None:
    """Run elections, a divergent tail, a snapshot transfer, stored snapshots and a restart."""
    c.elect("a")
    c.isolate("a")
    c["a"].propose(b"lost")
    leader = c[wait_for_new_leader(c, c["a"].term)]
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


@avoided_defect("custom-storage")
@pytest.mark.parametrize("on_disk", [True, False])
def test_pysyncobj_journals_and_dumps_are_never_used(
    on_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PySyncObj never creates a journal, dumps or loads state, or writes an offset."""

    def forbidden(*_args: Any, **_kwargs: Any) -> None:
        raise AssertionError("PySyncObj storage was used")

    for owner in (FileJournal, MemoryJournal):
        monkeypatch.setattr(owner, "__init__", forbidden)
    monkeypatch.setattr(Serializer, "serialize", forbidden)
    monkeypatch.setattr(Serializer, "deserialize", forbidden)
    monkeypatch.setattr(durable, "SNAPSHOT_AFTER_BYTES", 1500)
    c = RaftCluster("abc", durable=on_disk, options=TINY_LOG)
    run_mixed_workload(c)


@avoided_defect("opaque-commands")
def test_pysyncobj_never_interprets_entries(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """PySyncObj unpickles committed commands and obeys membership entries even if disabled.

    Such entries must have no effect, even if they bypass validation and are committed.
    """
    monkeypatch.setattr(transport, "check_commands", lambda entries: None)
    c = RaftCluster("abc")
    marker = str(tmp_path / "exploded")
    leader = c.elect("a")
    log = leader.raft_log
    log.append(b"\x00" + pickle.dumps((0, (PickleBomb(marker),))), log.term)
    log.append(b"\x02" + pickle.dumps(["rem", "c"]), log.term)
    c.write("a", b"after")
    c.converge()
    c.run_for(1.0)
    for member in c.members.values():
        engine = member.group.engine
        assert member.state == [b"after"] and member.commit == 5
        assert engine.raftCommitIndex == engine.raftLastApplied == 5
        assert engine.otherNodes == {"", *c.names} and member.group.voters == c.names
    assert not os.path.exists(marker)


@avoided_defect("immediate-campaign")
def test_unactionable_timeout_now_is_discarded() -> None:
    """PySyncObj remembers a ``timeout_now`` that it could not act on.

    It then ignores its leader's heartbeats and campaigns on a later tick. Here, b has no
    connections when it receives the message.
    """
    c = RaftCluster("abc")
    leader = c.elect("a")
    term = leader.term
    for other in "ac":
        c.disconnect_one_side("b", other)
    c["b"].group.on_message("a", wire.TimeoutNow(GROUP, term))
    c.run_pending()
    c.run_for(0.1)
    for other in "ac":
        c.connect("b", other)
    c.run_for(1.0)
    c.write("a", b"x")
    assert leader.is_leader and leader.term == term


@avoided_defect("paced-replication")
def test_entries_are_sent_once_per_connection() -> None:
    """PySyncObj rewinds to the acknowledged index on every reply and resends from there."""
    c = RaftCluster("abc", options=SMALL_MESSAGES)
    c.elect("a")
    c.sent.clear()
    c["a"].propose(*[b"entry-%02d" % i for i in range(18)])
    # Deliver two of many appends and the first acknowledgment, then propose another entry.
    c.deliver("a", "b", 2)
    c.deliver("b", "a", 1)
    c["a"].propose(b"one more")
    c.pass_time(2 * SMALL_MESSAGES.heartbeat_s)
    c.until(lambda: len(c["b"].state) == 19)
    sent = entries_sent(c, "a", "b")
    assert len(sent) == len(set(sent)) == 19


@avoided_defect("paced-replication")
def test_divergent_follower_catches_up_with_pipelined_messages() -> None:
    """Replies to later in-flight messages must not override the conflict reply.

    PySyncObj obeys the last reply and resends the same entries indefinitely.
    """
    c = RaftCluster("abc", options=RaftOptions(max_append_bytes=20_000))
    leader = make_divergent(c, 50, [b"%04d" % i * 2_500 for i in range(52)])
    c.sent.clear()
    c.until(lambda: len(c["a"].state) == 52, limit_s=1.0)
    assert len(entries_sent(c, leader, "a")) <= 60


@avoided_defect("paced-replication")
def test_lagging_follower_receives_one_snapshot() -> None:
    """PySyncObj announces the snapshot repeatedly for the whole duration of a tick."""
    c = RaftCluster("abc", options=TINY_LOG)
    c.elect("a")
    c.isolate("a")
    leader = c[wait_for_new_leader(c, c["a"].term)]
    for i in range(100):
        c.write(leader.name, b"entry-%d" % i)
    c.reconnect("a")
    c.converge()
    assert leader.group.snapshots.sent == 1


@avoided_defect("verified-commit")
def test_heartbeat_does_not_commit_divergent_tail() -> None:
    """PySyncObj would commit up to the end of the follower's log, whatever the message verifies."""
    c = RaftCluster("abc")
    a = c.elect("a")
    c.isolate("a")
    index = a.raft_log.last_index
    term = a.term
    a.propose(b"lost")
    a.group.on_message("b", wire.Append(GROUP, term + 1, index, term, index + 1, [], 0))
    c.run_pending()
    assert (a.commit, a.raft_log.last_index, a.state) == (index, index + 1, [])


@avoided_defect("no-pickle")
def test_pysyncobj_unpickles_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes snapshots, which PySyncObj never sees."""

    def unpickle(_data: Any) -> None:
        raise AssertionError("unpickled")

    monkeypatch.setattr(core_pickle, "loads", unpickle)
    monkeypatch.setattr(core_pickle, "load", unpickle)
    c = RaftCluster("abc", options=TINY_LOG)
    run_mixed_workload(c)


@avoided_defect("no-member-changes")
def test_pysyncobj_membership_never_changes() -> None:
    """PySyncObj has the group's voters and the abstainer, before and after a restart.

    Only no-ops and raftcache's own entry types can enter a log, through an append or a snapshot.
    """
    c = RaftCluster("abc", options=TINY_LOG)
    c.elect("a")
    b = c["b"]
    before = c["b"].log
    last = b.raft_log.last_index
    term = b.term
    for kind in (b"", b"\x00", b"\x02", b"\x03", b"\x41", b"\x01more"):
        append = wire.Append(GROUP, term, last, term, 0, [(kind + b"...", term)], 0)
        with pytest.raises(wire.WireError, match=r"unexpected entry type|malformed configuration"):
            b.group.on_message("a", append)
        chunk = wire.SnapshotChunk(
            GROUP, term, last + 9, term, term, kind + b"...", 0, b"state", True
        )
        with pytest.raises(wire.WireError, match=r"unexpected entry type|malformed configuration"):
            b.group.on_message("a", chunk)
    assert b.log == before
    run_mixed_workload(c)
    for member in c.members.values():
        assert member.group.engine.otherNodes == {"", *c.names} and member.group.voters == c.names
        assert member.group.engine.conf.dynamicMembershipChange is False


@avoided_defect("unsplit-entries")
@pytest.mark.parametrize("size", [70_000, 131_072 - 60, 1_000_000, 5_000_000])
def test_large_entry_is_sent_in_one_message(size: int) -> None:
    """PySyncObj splits entries larger than its batch size and mishandles the last chunk."""
    c = RaftCluster("abc")
    c.elect("a")
    payload = b"\xff\x00\x80" * (size // 3)
    c.sent.clear()
    c.write("a", b"before", payload, b"after")
    c.converge()
    assert c["b"].state == [b"before", payload, b"after"]
    assert len(entries_sent(c, "a", "b")) == 3


@avoided_defect("tls-records")
def test_replayed_frame_closes_connection() -> None:
    """PySyncObj accepts a frame that is replayed within 1 s, even with a password."""
    message = wire.Payload(bytes(5000))
    net = Net("ab", openssl=True)
    Relay.between(net, lambda data: 2 * data if len(data) > len(message.data) else data)
    net.run(0.3)
    net.peers["a"].send("b", message)
    net.run(0.005)
    assert len(net.events["b"].messages("a")) <= 1
    assert net.events["b"].changes("a")[:2] == ["up", "down"]
