"""Tests for the replication engine, a subclass of PySyncObj 0.3.17.

Each ``test_defect`` test reproduces a defect in the unmodified class (``Stock``) and then shows its
absence in the engine (``Host``). If a new release fixes the defect, the test fails and the override
can be removed.
"""

import ast
import hashlib
import importlib.metadata
import inspect
import math
import pickle
import random
import re
from pathlib import Path
from typing import Any

import pysyncobj
import pysyncobj.journal
import pysyncobj.syncobj as base_module
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from jepsen_like.guards.catalog import DEFECTS
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND, NO_OP, Entry
from raftcache.raft.log.proposals import Proposal, ProposalOutcome, Proposals
from raftcache.raft.pysyncobj import engine as engine_module
from raftcache.raft.pysyncobj.engine import Engine
from raftcache.raft.pysyncobj.journal import Journal
from tests.support.raft.harness import ListMachine, RaftCluster, outcomes

X, Y, Z = (COMMAND + name for name in (b"x", b"y", b"z"))


class Stock(Transport):  # type: ignore[misc]
    """An unmodified ``SyncObj`` named "a", with a transport that records its messages."""

    def __init__(self, others: str = "bc", **options: Any) -> None:
        super().__init__(None, None, None)
        self.sent: list[tuple[str, dict[str, Any]]] = []
        conf = pysyncobj.SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=1e4,
            leaderFallbackTimeout=1e5,
            raftMinTimeout=1e5,
            raftMaxTimeout=2e5,
            connectionTimeout=2e5,
            **options,
        )
        self.core = pysyncobj.SyncObj(Node("a"), map(Node, others), conf, transport=self)
        self.log = self.core._SyncObj__raftLog
        self.others = others
        for other in others:
            self._onNodeConnected(Node(other))

    def send(self, node: Node, message: dict[str, Any]) -> None:
        self.sent.append((node.id, message))

    def deliver(self, node: str, **message: Any) -> None:
        self._onMessageReceived(Node(node), message)

    def campaign(self) -> None:
        timeout_now = {"type": "timeout_now", "term": self.core.raftCurrentTerm}
        self._onMessageReceived(self.core._getLeader(), timeout_now)
        self.core.doTick()

    def lead(self, *commands: bytes) -> Stock:
        self.campaign()
        for other in self.others:
            self.deliver(other, type="response_vote", term=self.core.raftCurrentTerm)
        for command in commands:
            self.core._applyCommand(command, None)
        self.core.doTick()
        return self

    def ack(self, node: str, index: int) -> None:
        self.deliver(node, type="next_node_idx", next_node_idx=index + 1, success=True, reset=False)

    def commit(self, node: str, index: int) -> int:
        """Deliver an acknowledgment, run a tick, and return the commit index."""
        self.ack(node, index)
        self.core.doTick()
        return int(self.core.raftCommitIndex)

    def appends(self) -> list[dict[str, Any]]:
        """Return the messages that the next heartbeat sends to "b"."""
        self.sent.clear()
        self.core._SyncObj__sendAppendEntries()
        return [message for node, message in self.sent if node == "b"]

    def on_append(self, commit: int, entries: list[Entry]) -> None:
        """Deliver AppendEntries from term 2 with ``entries`` that follow the initial entry."""
        previous = {"prevLogIdx": 1, "prevLogTerm": 0}
        self.deliver(
            "b", type="append_entries", term=2, commit_index=commit, entries=entries, **previous
        )


class Host:
    """The engine of node "a", with a minimal ``EngineHost``."""

    def __init__(
        self, others: str = "bc", learner: str | None = None, log: Log | None = None
    ) -> None:
        self.node = "a"
        self.others = others
        self.log = log or Log()
        self.leaders: list[tuple[str | None, int]] = []
        """Each reported leader, with the last log index at that time."""
        self.commit_index = self.applied_index = 1
        self.proposals = Proposals()
        self.executed: list[bytes] = []
        self.engine = Engine(self)
        self.engine.reconfigure(["a", *others], learner)

    @property
    def leader(self) -> str | None:
        return self.leaders[-1][0] if self.leaders else None

    def on_leader(self, leader: str | None) -> None:
        self.leaders.append((leader, self.log.last_index))

    def commit(self, index: int) -> None:
        self.commit_index = index

    def execute(self, index: int, command: bytes) -> tuple[ProposalOutcome, int]:
        self.applied_index = index
        self.executed.append(command)
        return ProposalOutcome.APPLIED, index

    def lead(self, *commands: bytes) -> Host:
        self.engine.campaign()
        self.engine.count_votes(["a", *self.others])
        assert self.leader == "a"
        for command in commands:
            self.engine.append(command)
        return self

    def ack(self, node: str, index: int) -> int:
        """Deliver an acknowledgment and return the commit index."""
        self.engine.acknowledge(node, index)
        self.engine.advance_commit(self.log.last_index)
        assert self.engine.raftCommitIndex == self.commit_index
        return self.commit_index


# -- the release and its private names


def test_pysyncobj_source_is_pinned() -> None:
    """Review every override and correction in the engine before changing the hash."""
    assert importlib.metadata.version("pysyncobj") == "0.3.17"
    source = inspect.getsource(base_module).encode()
    assert hashlib.sha256(source).hexdigest()[:16] == "e8bdf06797085d73"


def test_private_names_exist_in_pysyncobj() -> None:
    """A misspelled attribute or override would silently have no effect."""
    nodes = list(ast.walk(ast.parse(inspect.getsource(engine_module))))
    names = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    names |= {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    private = {name for name in names if name.startswith("__") and not name.endswith("__")}
    used = {"_poller", *(f"_{Engine.__name__}{name}" for name in private)}
    assert len(used) > 20 and used <= set(dir(Stock().core))


def test_own_names_do_not_shadow_pysyncobj() -> None:
    host = Host().lead()
    host.engine.apply_next(host.execute)
    own = {name for name in (*vars(Engine), *vars(host.engine)) if "__" not in name}
    inherited = {"_poller", "_methodToID", "_idToMethod", "_idToConsumer", "_checkCommandsToApply"}
    assert own & set(dir(Stock().core)) == inherited


def test_configured_options_exist_in_pysyncobj() -> None:
    """``SyncObjConf`` silently ignores unknown options."""
    (call,) = (
        node
        for node in ast.walk(ast.parse(inspect.getsource(engine_module)))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pysyncobj.SyncObjConf"
    )
    assert {keyword.arg for keyword in call.keywords} <= set(vars(pysyncobj.SyncObjConf()))


def test_every_corrected_defect_has_a_test() -> None:
    source = inspect.getsource(engine_module) + inspect.getsource(Journal)
    defects = set(re.findall(r"``([a-z]+(?:-[a-z]+)+)``", source))
    tests = " ".join(name for name in globals() if name.startswith("test_defect_"))
    assert len(defects) > 20 and defects <= set(DEFECTS)
    assert [name for name in defects if name.replace("-", "_") not in tests] == []


def test_journal_signatures_match_base_class() -> None:
    for name, override in vars(Journal).items():
        if callable(override) and name not in ("__init__", "__annotate_func__"):
            base = getattr(pysyncobj.journal.Journal, name)
            arguments = [list(inspect.signature(method).parameters) for method in (override, base)]
            assert arguments[0] == arguments[1], name


def test_create_journal_is_patched_only_during_construction() -> None:
    before = base_module.createJournal
    assert Host().log.entries == [(NO_OP, 1, 0)], "PySyncObj must write to the supplied log"
    assert base_module.createJournal is before


# -- defects in elections


@pytest.mark.parametrize("voters", range(1, 8))
def test_defect_unsynced_votes(voters: int) -> None:
    stock = Stock("")
    stock.campaign()
    assert stock.core._isLeader(), "the node counts its own vote before it can be durable"
    host = Host("bcdefg"[: voters - 1], learner="l")
    host.engine.campaign()
    for votes in range(voters // 2 + 2):
        assert host.leader is None
        host.engine.count_votes("l" + "abcdefg"[:votes])
    assert host.leader == "a"


def test_defect_duplicate_votes() -> None:
    stock = Stock("bcde")
    host = Host("bcde")
    stock.campaign()
    host.engine.campaign()
    for _ in range(2):
        stock.deliver("b", type="response_vote", term=1)
        host.engine.count_votes("abb")
    assert stock.core._isLeader() and host.leader is None


def test_defect_no_pre_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """PySyncObj's own timer starts an election. The engine ignores the system clock."""
    stock = Stock()
    state = random.getstate()
    follower = Host()
    leader = Host().lead(X)
    follower.engine.follow("b", 1)
    assert random.getstate() == state
    monkeypatch.setattr(base_module, "monotonicTime", lambda: 1e14)
    for core in (stock.core, follower.engine, leader.engine):
        core.doTick()
    assert stock.core.raftCurrentTerm == 1 and stock.core._getLeader() is None
    assert (follower.log.term, follower.leader, leader.leader) == (1, "b", "a")
    assert follower.engine._SyncObj__raftElectionDeadline == math.inf


def test_defect_stuck_transfer() -> None:
    stock = Stock()
    host = Host()
    for node in "bc":
        stock._onNodeDisconnected(Node(node))
    stock.campaign()
    assert stock.core.raftCurrentTerm == 0
    stock._onNodeConnected(Node("b"))
    stock.core.doTick()
    assert stock.core.raftCurrentTerm == 1, "the election starts at an arbitrary later time"
    assert host.engine.campaign()["b"] == (1, 0) and host.log.term == 1


# -- defects in replication


def test_defect_truncating_appends() -> None:
    first, second = (X, 2, 2), (Y, 3, 2)
    stock = Stock()
    host = Host()
    for entries in ([first, second], [first]):
        stock.on_append(0, entries)
        host.engine.on_append("b", 2, 1, 0, 0, entries)
    assert (stock.log[-1], host.log.entries[-1]) == (first, second)
    assert host.engine.on_append("c", 3, 1, 0, 0, [(Z, 2, 3)]) == (3, True)
    assert host.log.entries[1:] == [(Z, 2, 3)], "a conflict must truncate the log"


def test_defect_repeated_appends() -> None:
    stock = Stock().lead(X, Y)
    host = Host().lead(X, Y)
    stock.appends()
    stock.ack("b", 3)
    assert stock.appends()[0]["entries"] == [(Y, 4, 1)]
    host.engine.next_append("b", 100)
    host.ack("b", 3)
    assert host.engine.next_append("b", 100) == (4, 1, 3, [])


def test_defect_unverified_commit() -> None:
    stock = Stock()
    host = Host()
    stock.on_append(0, [(X, 2, 1), (Y, 3, 1)])
    stock.deliver("b", type="append_entries", term=2, commit_index=3, serialized=None)
    assert stock.core.raftCommitIndex == 3
    host.engine.on_append("c", 1, 1, 0, 0, [(X, 2, 1), (Y, 3, 1)])
    host.engine.on_append("b", 2, 2, 1, 3, [])
    assert host.commit_index == 2


def test_defect_oversized_appends_and_split_entries() -> None:
    commands = COMMAND + bytes(9), COMMAND + bytes(999), COMMAND + bytes(99_999)
    stock = Stock(appendEntriesBatchSizeBytes=100).lead(*commands)
    first, second, *_ = stock.appends()
    assert [len(entry[0]) for entry in first["entries"]] == [10, 1000]
    assert second["transmission"] == "start"
    host = Host().lead(*commands)
    sent = [host.engine.next_append("b", 100)[3] for _ in range(3)]
    assert [[len(entry[0]) for entry in each] for each in sent] == [[1, 10], [1000], [100_000]]


def test_defect_pipelined_conflicts() -> None:
    """PySyncObj sends all batches at once, before the follower has accepted the first."""
    assert len(Stock(appendEntriesBatchSizeBytes=4).lead(*[X] * 10).appends()) == 5
    host = Host().lead(*[X] * 10)
    assert host.engine.next_append("b", 4) == (1, 0, 1, [(NO_OP, 2, 1), (X, 3, 1)])
    for _ in range(2):
        assert host.engine.next_append("b", 0) == (3, 1, 1, []), "a heartbeat skips no entry"


def test_defect_snapshot_flood() -> None:
    stock = Stock().lead(X)
    stock.deliver("b", type="next_node_idx", next_node_idx=1, success=False, reset=True)
    messages = 0

    def count(node: Node, message: dict[str, Any]) -> None:
        nonlocal messages
        messages += "serialized" in message
        if messages == 10:
            stock._onNodeDisconnected(node)

    stock.send = count  # type: ignore[method-assign]
    stock.appends()
    assert messages == 10, "only the disconnect ends the loop"
    host = Host().lead(X, Y, Z)
    host.log.trim(5, 0, None)
    with pytest.raises(LookupError, match="compacted"):
        host.engine.next_append("b", 100)


def test_defect_false_failures() -> None:
    """A follower forwards a command, and reports a failure although the leader may commit it."""
    stock = Stock()
    host = Host()
    errors = list[int]()
    stock.on_append(0, [])
    stock.core._applyCommand(X, lambda _result, error: errors.append(error))
    stock.core.doTick()
    stock.deliver("c", type="append_entries", term=3, commit_index=0)
    assert stock.sent[-1][1]["command"] == X and errors == [pysyncobj.FAIL_REASON.LEADER_CHANGED]
    host.engine.follow("b", 2)
    with pytest.raises(RuntimeError, match="leader"):
        host.engine.append(X)


def test_defect_reused_request_ids() -> None:
    """After a restart, the reply to an earlier forwarded command completes a different command."""
    request_ids = []
    errors = list[int]()
    for command in (X, Y):
        stock = Stock()
        stock.on_append(0, [])
        stock.core._applyCommand(command, lambda _result, error: errors.append(error))
        stock.core.doTick()
        request_ids.append(stock.sent[-1][1]["request_id"])
    position = {"log_idx": 2, "log_term": 2}
    stock.deliver("b", type="apply_command_response", request_id=request_ids[0], **position)
    stock.on_append(2, [(X, 2, 2)])
    stock.core.doTick()
    assert errors == [pysyncobj.FAIL_REASON.SUCCESS], "Y is reported as applied, but only X is"
    host = Host()
    host.engine.follow("b", 2)
    with pytest.raises(RuntimeError, match="leader"):
        host.engine.append(Y)


def test_defect_members_after_restart(tmp_path: Path) -> None:
    """An uncommitted configuration is in effect, but PySyncObj ignores it after a restart."""
    options: dict[str, Any] = {
        "journalFile": str(tmp_path / "log"),
        "dynamicMembershipChange": True,
    }
    stock = Stock(**options)
    stock.on_append(0, [(b"\x02" + pickle.dumps(["add", "d", Node("d")]), 2, 2)])
    assert Node("d") in stock.core.otherNodes
    stock.core.destroy()
    stock = Stock(**options)
    stock.core.doTick()
    assert len(stock.log) == 2 and Node("d") not in stock.core.otherNodes
    stock.core.destroy()
    c = RaftCluster("abcd", voters="abc", durable=True)
    leader = c.elect("a")
    c.set_target_voters("abcd")
    c.until(lambda: leader.voters == "abcd")
    c.isolate("a")
    c.run_for(0.1)
    c.crash("a")
    group = c.start("a", connect=False).group
    assert "d" not in group.log.configurations.committed.voters and "d" in group.engine.otherNodes


def test_defect_overlapping_changes() -> None:
    """PySyncObj changes the voters twice without a commit. The engine has only the given voters."""
    stock = Stock(dynamicMembershipChange=True).lead()
    stock.commit("b", 2)
    for node in "de":
        stock.core.addNodeToCluster(Node(node))
    stock.core.doTick()
    assert stock.core.raftCommitIndex == 2 and len(stock.core.otherNodes) == 4
    host = Host().lead(X)
    host.engine.acknowledge("b", 3)
    host.engine.reconfigure("abd", "e")
    assert host.engine.match_index == {"": 0, "a": 0, "b": 3, "d": 0, "e": 0}
    with pytest.raises(Exception, match="disabled"):
        host.engine.addNodeToCluster(Node("f"))


# -- defects in committing


def test_defect_unsynced_entries() -> None:
    assert Stock().lead(X).commit("b", 3) == 3, "PySyncObj has no notion of a durable entry"
    host = Host().lead(X)
    host.log.durable_index = 2
    assert host.ack("b", 3) == 2, "the leader counts only its durable entries"
    assert host.ack("c", 3) == 3, "two followers form a quorum without the leader"


def test_defect_amnesia() -> None:
    stock = Stock("bcde").lead()
    host = Host("bcde").lead()
    stock.ack("b", 2)
    stock._onNodeDisconnected(Node("b"))
    assert stock.commit("c", 2) == 2, "b may have restarted without the entry"
    host.ack("b", 2)
    host.engine.forget("b", 0)
    assert host.ack("c", 2) == 1


def test_defect_linear_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    entries = [(NO_OP, index, 1) for index in range(2, 102)]
    stock = Stock()
    host = Host()
    stock.on_append(0, entries)
    host.engine.on_append("b", 2, 1, 0, 0, entries)

    def record_lookups(core: Any) -> list[Any]:
        lookups = list[Any]()
        get = core._SyncObj__getEntries

        def recording(*args: Any) -> Any:
            lookups.append(args)
            return get(*args)

        monkeypatch.setattr(core, "_SyncObj__getEntries", recording)
        return lookups

    stock_lookups = record_lookups(stock.lead().core)
    lookups = record_lookups(host.lead().engine)
    assert stock.commit("b", 102) == host.ack("b", 102) == 102
    assert len(stock_lookups) > 100 and len(lookups) == 1


def test_defect_stored_commit_index(tmp_path: Path) -> None:
    """After a crash that loses the journal's tail, PySyncObj commits without replicating."""
    path = str(tmp_path / "journal")
    journal = pysyncobj.journal.createJournal(path)
    journal.setRaftCommitIndex(9)
    journal.onOneSecondTimer()
    journal._destroy()
    stock = Stock(journalFile=path)
    assert stock.core.raftCommitIndex == 9 > len(stock.log)
    stock.core.destroy()
    host = Host().lead(X)
    host.ack("b", 3)
    assert Host(log=host.log).engine.raftCommitIndex == 1


# -- defects in applying and compaction


def test_defect_unbounded_apply() -> None:
    stock = Stock().lead(*[X] * 100)
    host = Host().lead(*[X] * 100)
    assert stock.commit("b", 102) == host.ack("b", 102) == stock.core.raftLastApplied
    assert host.executed == [], "a tick must not apply entries"
    host.engine.apply_next(host.execute)
    assert host.executed == [NO_OP] and host.engine.raftLastApplied == 2


def test_defect_network_pickles_and_unchecked_membership() -> None:
    removal = b"\x02" + pickle.dumps(["rem", "c", Node("c")])
    stock = Stock()
    host = Host()
    stock.on_append(2, [(removal, 2, 2)])
    stock.core.doTick()
    assert stock.core.otherNodes == {Node("b")}
    host.engine.on_append("b", 2, 1, 0, 2, [(removal, 2, 2)])
    host.engine.apply_next(host.execute)
    assert host.executed == [removal] and "c" in host.engine.otherNodes


def test_defect_callback_exceptions() -> None:
    def fail(*_args: Any) -> None:
        raise ZeroDivisionError

    stock = Stock().lead()
    host = Host().lead()
    stock.core._applyCommand(X, fail)
    stock.core.doTick()
    with pytest.raises(ZeroDivisionError):
        stock.commit("b", 3)
    assert stock.core.raftLastApplied == 2, "entry 3 will be applied again"
    host.ack("b", host.engine.append(X, Proposal(None, fail)))
    host.engine.apply_next(host.execute)
    with pytest.raises(ZeroDivisionError):
        host.engine.apply_next(host.execute)
    host.engine.apply_next(host.execute)
    assert host.executed == [NO_OP, X]


def test_defect_in_place_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash during compaction loses the entries that PySyncObj has not yet written back."""

    def crash(*_args: Any) -> None:
        raise InterruptedError

    path = str(tmp_path / "journal")
    stock = Stock(journalFile=path).lead(X, X, X)
    host = Host().lead(X, X, X)
    stock.commit("b", 4)
    for _ in range(host.ack("b", 4) - 1):
        host.engine.apply_next(host.execute)
    monkeypatch.setattr(stock.log, "add", crash)
    # The ``__getEntries`` override also prevents compaction, so fail at its very first step.
    monkeypatch.setattr(host.engine._SyncObj__serializer, "checkSerializing", crash)
    for core in (stock.core, host.engine):
        core.forceLogCompaction()
        core.doTick()
    with pytest.raises(InterruptedError):
        stock.core.doTick()
    host.engine.doTick()
    stock.core.destroy()
    reopened = pysyncobj.journal.createJournal(path)
    assert (len(reopened), len(host.log.entries)) == (0, 5)
    reopened._destroy()


def test_defect_compaction_to_memory() -> None:
    stock = Stock().lead(*[X] * 5000)
    host = Host().lead(*[X] * 5000)
    for _ in range(2):
        stock.commit("b", 5002)
        host.ack("b", 5002)
        host.engine.apply_next(host.execute)
    host.engine.advance_commit(host.log.last_index)
    host.engine.advance_commit(host.log.last_index)
    assert (len(stock.log), len(host.log.entries)) == (2, 5002)


@pytest.mark.parametrize("error", [ValueError(), base_module.SyncObjExceptionWrongVer(1)])
def test_state_machine_exception_stops_replica_at_entry(error: Exception) -> None:
    """PySyncObj swallows ``SyncObjExceptionWrongVer`` and continues with the next entry."""
    attempts: list[bytes] = []

    class FailingMachine(ListMachine):
        def apply(self, index: int, payload: bytes | memoryview, decoded: Any) -> tuple[int, Any]:
            attempts.append(bytes(payload))
            if payload == b"bad":
                raise error
            return super().apply(index, payload, decoded)

    c = RaftCluster("a", machine_type=FailingMachine)
    leader = c.elect("a")
    before = leader.group.applied_index
    proposals = leader.propose(b"good", b"bad", b"later")
    c.run_for(1.0)
    assert attempts == [b"good", b"bad"]
    assert outcomes(proposals) == [ProposalOutcome.APPLIED, *[ProposalOutcome.UNKNOWN] * 2]
    assert leader.group.engine.raftLastApplied == leader.group.applied_index == before + 1


# -- behavior of PySyncObj on which the group relies


@given(
    st.integers(1, 7),
    st.integers(2, 20),
    st.lists(st.tuples(st.sampled_from("bcdefgl"), st.integers(2, 20)), max_size=12),
)
def test_commit_index_is_highest_index_on_quorum(
    voters: int, durable: int, acks: list[tuple[str, int]]
) -> None:
    host = Host("bcdefg"[: voters - 1], learner="l").lead(*[X] * 18)
    host.log.durable_index = durable
    host.engine.advance_commit(host.log.last_index)
    matches = {"a": durable} | dict.fromkeys(host.others, 1)
    for node, index in acks:
        if node in (*host.others, "l"):
            host.ack(node, index)
        if node in matches:
            matches[node] = max(matches[node], index)
    assert host.commit_index == sorted(matches.values(), reverse=True)[voters // 2]


def test_commit_index_stops_at_limit() -> None:
    host = Host().lead(*[X] * 8)
    host.engine.acknowledge("b", 8)
    for limit, expected in ((0, 1), (1, 1), (5, 5), (3, 5), (10, 8)):
        host.engine.advance_commit(limit)
        assert host.engine.raftCommitIndex == host.commit_index == expected
    host.engine.advance_commit(9)
    assert host.engine.append(X) == 11, "the limit must not outlast the call"


def test_only_current_term_entries_commit_by_counting() -> None:
    """See Raft section 5.4.2 and figure 8."""
    host = Host()
    host.engine.on_append("b", 1, 1, 0, 0, [(X, 2, 1), (Y, 3, 1)])
    assert host.lead().ack("b", 3) == 1
    assert host.ack("b", 4) == 4


def test_acknowledgments_from_earlier_term_are_discarded() -> None:
    host = Host("bcde").lead(X, Y)
    host.ack("b", 4)
    host.engine.on_append("c", 2, 1, 0, 0, [(Z, 2, 2)])
    assert host.lead().ack("c", 3) == 1


def test_proposals_at_same_index_complete_by_term() -> None:
    completed: list[tuple[ProposalOutcome, Any]] = []
    host = Host().lead(X)
    host.engine.append(Y, Proposal("old", lambda *result: completed.append(result)))
    host.engine.on_append("b", 2, 1, 0, 0, [(NO_OP, 2, 2)])
    assert host.lead().engine.append(Z, Proposal("new", lambda *r: completed.append(r))) == 4
    assert host.proposals.decoded(4, host.log.term) == "new"
    for _ in range(host.ack("b", 4)):
        host.engine.apply_next(host.execute)
    assert completed == [(ProposalOutcome.NOT_APPLIED, None), (ProposalOutcome.APPLIED, 4)]
    assert not host.proposals


def test_vote_is_granted_once_per_term_to_up_to_date_log() -> None:
    """See Raft section 5.4.1."""
    host = Host()
    host.engine.on_append("b", 2, 1, 0, 0, [(X, 2, 2)])
    assert not host.engine.grant_vote("c", 3, 1, 2) and not host.engine.grant_vote("c", 3, 9, 1)
    assert [host.engine.grant_vote(node, 3, 2, 2) for node in "bcb"] == [True, False, False]
    assert (host.log.term, host.log.voted_for, type(host.log.voted_for)) == (3, "b", str)
    assert not Host(log=host.log).engine.grant_vote("c", 3, 9, 9), "the vote survives a restart"


def test_new_leader_is_reported_before_its_noop() -> None:
    host = Host().lead()
    assert host.leaders == [("a", 1)] and host.log.entry_at(2) == (NO_OP, 2, 1)


def test_candidate_cannot_win_after_following_another_leader() -> None:
    host = Host()
    host.engine.campaign()
    host.engine.follow("b", host.log.term)
    host.engine.count_votes("abc")
    assert host.leader == "b"


def test_leader_can_resign_step_down_and_campaign() -> None:
    host = Host().lead()
    host.engine.resign()
    assert (host.log.term, host.log.voted_for, host.leader) == (1, "a", None)
    host.lead().engine.step_down(9)
    assert (host.log.term, host.log.voted_for, host.leader) == (9, None, None)
    host.lead().engine.campaign()
    assert (host.log.term, host.log.voted_for, host.leader) == (11, "a", None)
