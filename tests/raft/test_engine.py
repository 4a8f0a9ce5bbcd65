"""What ``raft/pysyncobj`` relies on in PySyncObj 0.3.17; a version that changes any of it fails
here.

PySyncObj is used unmodified, through public and single-underscore names and two module globals.
"""

from __future__ import annotations

import importlib.metadata
import inspect

import pysyncobj.syncobj as core_module
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal as CoreJournal
from pysyncobj.transport import Transport

from raftcache.raft.configuration import Configuration
from raftcache.raft.log import Log
from raftcache.raft.log_entries import COMMAND, CONFIGURATION, NO_OP, SnapshotHeader
from raftcache.raft.pysyncobj.engine import Engine
from raftcache.raft.pysyncobj.journal import Journal


class Rig:
    """One engine; what it has told of leaders is in ``leaders``."""

    def __init__(self, log: Log | None = None) -> None:
        self.log = log or Log()
        self.leaders: list[tuple[str | None, int]] = []
        """Each leader, with the last index of the log at that time."""
        self.engine = Engine(
            "a", self.log, lambda leader: self.leaders.append((leader, self.log.last_index))
        )

    @property
    def leader(self) -> str | None:
        return self.leaders[-1][0] if self.leaders else None

    def lead(self) -> None:
        self.engine.campaign()
        self.engine.win()
        assert self.leader == "a"

    def append(self, leader: str, term: int, *commands: bytes) -> tuple[int, bool]:
        last = self.log.last_index
        entries = [(command, last + 1 + i, term) for i, command in enumerate(commands)]
        return self.engine.replace(leader, term, last, self.log.last_term, entries)


# -- the version and the patches


def test_the_version_is_the_one_that_was_read() -> None:
    assert importlib.metadata.version("pysyncobj") == "0.3.17"


def test_the_names_that_are_used_exist() -> None:
    for name in ("createJournal", "PIPE_NOTIFIER_ENABLED"):
        assert hasattr(core_module, name)
    for name in ("doTick", "destroy", "_isLeader", "_getLeader"):
        assert hasattr(SyncObj, name), name
    for name in ("_onMessageReceived", "_onNodeConnected"):
        assert hasattr(Transport, name), name


def test_our_journal_has_methods_like_theirs() -> None:
    for name, ours in vars(Journal).items():
        if callable(ours) and name != "__init__":
            theirs = getattr(CoreJournal, name)
            arguments = [list(inspect.signature(method).parameters) for method in (ours, theirs)]
            assert arguments[0] == arguments[1], name


def test_createjournal_is_replaced_while_an_object_is_made_and_only_then() -> None:
    before = core_module.createJournal
    rig = Rig()
    assert core_module.createJournal is before
    assert rig.log.entries == [(NO_OP, 1, 0)], "PySyncObj writes to the log it was given"


def test_no_pipe_notifier_is_made() -> None:
    """``PIPE_NOTIFIER_ENABLED`` off: a submission touches no file descriptor."""
    assert core_module.PIPE_NOTIFIER_ENABLED is False
    rig = Rig()
    assert not hasattr(rig.engine._core, "_SyncObj__pipeNotifier")


def test_a_tick_polls_nothing() -> None:
    """``_poller`` is replaced: nothing here has a file descriptor."""
    rig = Rig()
    polled: list[float] = []
    rig.engine._core._poller.poll = polled.append
    rig.engine.resign()
    assert polled == [0.0], "a tick polls what was put there"


def test_the_settings_are_those_that_pysyncobj_knows() -> None:
    """``SyncObjConf`` swallows what it does not know."""
    conf = SyncObjConf()
    for name in (
        "autoTick",
        "commandsQueueSize",
        "commandsWaitLeader",
        "appendEntriesUseBatch",
        "appendEntriesPeriod",
        "appendEntriesBatchSizeBytes",
        "raftMinTimeout",
        "raftMaxTimeout",
        "connectionTimeout",
        "leaderFallbackTimeout",
        "logCompactionMinEntries",
        "logCompactionMinTime",
    ):
        assert hasattr(conf, name), name


# -- elections


@pytest.mark.parametrize("leader", [None, "b"])
def test_a_node_campaigns_with_or_without_a_leader(leader: str | None) -> None:
    rig = Rig()
    if leader is not None:
        rig.append(leader, 3)
        assert rig.leader == leader
    term = rig.log.term
    rig.engine.campaign()
    assert (rig.log.term, rig.log.voted_for, rig.leader) == (term + 1, "a", None)
    rig.engine.campaign()
    assert rig.log.term == term + 2, "a candidate campaigns again"


def test_a_deposed_leader_campaigns_again() -> None:
    rig = Rig()
    rig.lead()
    rig.engine.step_down(5)
    rig.engine.campaign()
    assert rig.log.term == 6


def test_who_wins_leads_and_appends_a_noop_of_its_term() -> None:
    rig = Rig()
    rig.engine.campaign()
    assert rig.leader is None, "its own vote is never enough for PySyncObj"
    rig.engine.win()
    assert rig.log.at(2) == (NO_OP, 2, 1)
    assert rig.leaders == [("a", 1)], "told before it appends anything"


def test_who_follows_another_one_meanwhile_wins_no_more() -> None:
    rig = Rig()
    rig.engine.campaign()
    rig.engine.follow("b", rig.log.term)
    rig.engine.win()
    assert rig.leader == "b"


def test_leaders_are_told_apart_although_pysyncobj_takes_them_for_one_node() -> None:
    rig = Rig()
    for term, leader in enumerate("bcb", 1):
        rig.engine.follow(leader, term)
        assert rig.leader == leader


def test_step_down_adopts_a_term_and_grants_nothing() -> None:
    """A request for votes with last_log_term -1: no log is that short."""
    rig = Rig()
    rig.lead()
    rig.engine.step_down(9)
    assert (rig.log.term, rig.log.voted_for, rig.leader) == (9, None, None)


def test_a_leader_resigns_at_once_and_stays_in_its_term() -> None:
    """``leaderFallbackTimeout`` counts from the election."""
    rig = Rig()
    rig.lead()
    rig.engine.resign()
    assert (rig.log.term, rig.leader) == (1, None)


def test_one_candidate_of_a_term_gets_the_vote() -> None:
    rig = Rig()
    granted = [rig.engine.grant(candidate, 4, 1, 0) for candidate in "bcb"]
    assert granted == [True, False, False]
    assert (rig.log.term, rig.log.voted_for) == (4, "b")


def test_a_candidate_whose_log_is_behind_gets_no_vote() -> None:
    """Raft section 5.4.1."""
    rig = Rig()
    rig.append("b", 2, COMMAND + b"x")
    assert not rig.engine.grant("c", 3, 1, 2)
    assert not rig.engine.grant("c", 3, 9, 1)
    assert rig.log.term == 3, "its term counts all the same"
    assert rig.engine.grant("c", 3, 2, 2)


# -- the log


def test_pysyncobj_commits_nothing() -> None:
    """It is told neither of acknowledgements nor of a leader's commit index, so that it counts
    nobody but itself."""
    rig = Rig()
    rig.lead()
    rig.log.append(COMMAND + b"x", 1)
    rig.engine.resign()
    assert rig.engine._core.raftCommitIndex == rig.engine._core.raftLastApplied == 1


def test_to_follow_a_leader_leaves_the_log_alone() -> None:
    rig = Rig()
    rig.append("b", 2, COMMAND + b"x", COMMAND + b"y")
    rig.engine.follow("c", 3)
    assert (rig.log.term, rig.leader, rig.log.last_index) == (3, "c", 3)


def test_the_leaders_entries_replace_others() -> None:
    rig = Rig()
    assert rig.append("b", 2, COMMAND + b"x", COMMAND + b"y") == (4, True)
    assert rig.engine.replace("c", 3, 2, 2, [(COMMAND + b"z", 3, 3)]) == (4, True)
    assert rig.log.entries[1:] == [(COMMAND + b"x", 2, 2), (COMMAND + b"z", 3, 3)]
    assert rig.engine.replace("c", 3, 9, 3, []) == (4, False), "there is no entry 9"
    assert rig.engine.replace("c", 3, 3, 2, []) == (3, False), "entry 3 is of another term"


def test_the_log_may_lose_its_prefix_at_any_time() -> None:
    """PySyncObj asks for the first index anew, each time; its own compaction never runs."""
    rig = Rig()
    for _ in range(50):
        rig.lead()
        for i in range(9):
            last = rig.log.append(COMMAND + b"%d" % i, rig.log.term)
        rig.log.trim(last, 0, None)
        rig.engine.step_down(rig.log.term + 1)
    assert rig.log.last_index == 501 and len(rig.log.entries) <= 3


def test_a_stored_log_is_taken_up_where_it_ended() -> None:
    """Term, vote and entries come from the log. What is committed does not: it is heard from a
    leader, or counted by one, before it is relied on."""
    log = Log()
    log.append(NO_OP, 0)
    log.append(COMMAND + b"x", 3)
    log.vote(7, "b")
    rig = Rig(log=log)
    assert rig.engine._core.raftCommitIndex == 1
    assert not rig.engine.grant("c", 7, 9, 9), "it has voted for b in this term"


def test_a_node_leads_at_once_however_long_its_log_was() -> None:
    """PySyncObj looks at every entry after its commit index."""
    log = Log()
    log.install(SnapshotHeader(10**12, 4, 3, COMMAND + b"last", Configuration(0, ("n1",)).encode()))
    log.vote(4, None)
    rig = Rig(log)
    rig.lead()
    assert rig.log.at(10**12 + 1) == (NO_OP, 10**12 + 1, 5)


@settings(max_examples=50, deadline=None)
@given(st.binary(max_size=200))
def test_no_payload_of_ours_is_ever_unpickled(payload: bytes) -> None:
    """Our types are unknown to PySyncObj, which, never alone, commits nothing anyway."""
    known = {v for k, v in vars(core_module._COMMAND_TYPE).items() if not k.startswith("_")}
    assert not {COMMAND[0], CONFIGURATION[0]} & known
    rig = Rig()
    rig.lead()
    rig.log.append(COMMAND + payload, 1)
    rig.engine.resign()
    assert rig.engine._core.raftLastApplied == 1
