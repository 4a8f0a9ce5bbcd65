"""The replication engine: a subclass of PySyncObj's ``SyncObj`` that replicates one group's log.

The subclass has the same name as its base class, so Python mangles ``self.__name`` to PySyncObj's
own private name. Do not rename it. Other modules use the alias ``Engine``.

Each override and correction names the defect that it addresses. ``jepsen_like/guards/catalog.py``
describes the defects, and ``tests/raft/test_engine.py`` reproduces them in the base class.

The engine performs no I/O and is deterministic. PySyncObj reads the system clock, but none of its
timeouts can expire. It keeps nodes in sets, but no result depends on their iteration order.

Rules for changing the engine:

- Only ``apply_next`` may apply entries. Elections and commits run a tick, and can be called from a
  proposal's callback.
- ``advance_commit`` raises the library's commit index for the duration of one tick. A tick must
  therefore neither apply entries nor send messages.
- The library may truncate the log only through ``Journal.add``. The journal's deletion methods
  raise an exception.
- The engine keeps its own commit index and applied index. Call ``on_snapshot`` to update them after
  the group has installed a snapshot.
- Do not call ``getStatus``, ``hasQuorum``, ``transferLeadership`` or ``addNodeToCluster``. They do
  not account for the extra voter that never responds.
"""

# ruff: noqa: N802
import math
import queue
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

import pysyncobj
import pysyncobj.node
import pysyncobj.syncobj as base_module

from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import PAGED_OUT, Entry
from raftcache.raft.log.proposals import Proposal, Proposals
from raftcache.raft.pysyncobj.journal import Journal
from raftcache.raft.pysyncobj.outbox import Message, Outbox

_UNREACHABLE: Final = 1e15
"""A duration in seconds, or a size in bytes, that is large enough to disable a limit of PySyncObj.
"""
_ABSTAINER: Final = ""
"""Name of a dummy voter that never votes or acknowledges an entry.

PySyncObj counts the local node toward every quorum before its vote or entry is durable (defects
``unsynced-votes`` and ``unsynced-entries``). To cancel that extra count, its set of other nodes
holds this dummy and all n voters, including the local node. With k durable votes, its quorum test
``1 + k > (n + 2) / 2`` then reduces to ``k > n / 2``.
"""


class EngineHost(Protocol):
    """The interface through which the engine accesses and notifies its replica."""

    node: str
    log: Log
    proposals: Proposals
    commit_index: int
    applied_index: int

    def on_leader(self, leader: str | None) -> None:
        """Handle a change of the current term's known leader.

        After this node wins an election, the call precedes the first append of the term.
        """

    def commit(self, index: int) -> None:
        """Record that the log is committed up to ``index``."""


class _Node(str, pysyncobj.node.Node):  # type: ignore[misc]
    """A node name with an ``id`` attribute, which PySyncObj needs to record a vote."""


class SyncObj(pysyncobj.SyncObj):  # type: ignore[misc]
    """PySyncObj's Raft implementation for one replica.

    The caller must validate the messages that it passes in, and must delay votes and
    acknowledgments until they are durable.
    """

    def __init__(self, host: EngineHost) -> None:
        self._host = host
        self._log = host.log
        self._outbox = Outbox()
        self._leader: str | None = None
        """The leader that was last reported to the host."""
        self._max_bytes = 0
        """Size limit for the entries of the AppendEntries message that is being built."""
        self._page: list[Entry] | None = None
        """The entries for that message, if they are paged out of the log."""
        self._commit_limit = 0
        self._execute: Callable[[int, bytes], Any]
        conf = pysyncobj.SyncObjConf(
            autoTick=False,
            appendEntriesBatchSizeBytes=_UNREACHABLE,  # defect ``split-entries``
            appendEntriesPeriod=_UNREACHABLE,
            leaderFallbackTimeout=math.inf,
            # These three have no effect, but PySyncObj requires them to exceed the period above.
            raftMinTimeout=4 * _UNREACHABLE,
            raftMaxTimeout=5 * _UNREACHABLE,
            connectionTimeout=math.inf,
            onStateChanged=lambda _before, _now: self._report_leader(),
        )
        # The simulator replaces ``host.commit`` later, so it must be looked up on each call.
        journal = Journal(host.log, host.commit_index, lambda index: host.commit(index))
        # PySyncObj has no parameter for a custom journal.
        create_journal = base_module.createJournal
        base_module.createJournal = lambda _: journal
        try:
            super().__init__(_Node(host.node), [], conf, transport=self._outbox)
        finally:
            base_module.createJournal = create_journal
        self._poller = self._outbox
        self.__connectedNodes = self._outbox.connected
        self.__commandsQueue: Any = queue.SimpleQueue()  # faster than PySyncObj's locked queue
        self.__commandsWaitingCommit = host.proposals
        self.__raftCommitIndex: int
        self.__raftLastApplied = host.applied_index
        self.next_index: dict[str, int] = self.__raftNextIndex
        """Raft's nextIndex for each voter and the learner. Only the engine may modify it."""
        self.match_index: dict[str, int] = self.__raftMatchIndex
        """Raft's matchIndex for each voter and the learner. Only the engine may modify it."""

    # -- overrides of private methods

    def __getEntries(
        self, index: int, _count: int | None = None, batch_bytes: float | None = None
    ) -> list[Entry]:
        """Return the entry at ``index`` or, with ``batch_bytes``, those of one AppendEntries.

        Returning only one entry keeps PySyncObj from truncating a follower's log after it (defect
        ``truncating-appends``) and from applying many entries at once (``unbounded-apply``). A
        message exceeds its size limit only if it has a single entry (``oversized-appends``).
        """
        entries = self._log.entries
        start = index - self._log.first_index
        if batch_bytes is None:
            return entries[start : start + 1] if start >= 0 else []
        if self._page:
            entries = self._page
            _, page_index, _ = entries[0]
            start = index - page_index
        size = 0
        for end in range(start, len(entries)):
            command = entries[end][0]
            size += len(command)
            if end > start and (size > self._max_bytes or command is PAGED_OUT):
                return entries[start:end]
        return entries[start:]

    def __doApplyCommand(self, command: bytes) -> Any:
        """Apply opaque bytes (defects ``network-pickles`` and ``unchecked-membership``)."""
        return self._execute(self.__raftLastApplied + 1, command)

    def __applyLogEntries(self) -> None:
        """Leave applying to ``apply_next`` (defect ``unbounded-apply``)."""

    def _checkCommandsToApply(self) -> None:
        """Skip the queue, which ``append`` leaves empty. The override is only an optimization."""

    def __tryLogCompaction(self) -> None:
        """Do nothing (defects ``in-place-compaction`` and ``compaction-to-memory``)."""

    def __generateRaftTimeout(self) -> float:
        """Leave the election timer to ``election`` (defect ``no-pre-vote``)."""
        return math.inf

    def __connectedToAnyone(self) -> bool:
        """Let ``campaign`` start an election immediately (defect ``stuck-transfer``)."""
        return True

    def __getCurrentLogIndex(self) -> int:
        """Return the index of the last log entry or, during ``advance_commit``, its limit."""
        return self._commit_limit or self._log.last_index

    # -- configuration

    def reconfigure(self, voters: Iterable[str], learner: str | None) -> None:
        """Set the voters and the learner, which PySyncObj treats as a read-only node.

        Nodes that remain keep their progress. PySyncObj's own membership changes are not used
        (defects ``overlapping-changes`` and ``members-after-restart``).
        """
        self.__otherNodes = {*voters, _ABSTAINER}
        self.__readonlyNodes = set() if learner is None else {learner}
        nodes = sorted(self.__otherNodes | self.__readonlyNodes)
        for table, initial in (
            (self.next_index, self._log.last_index + 1),
            (self.match_index, 0),
            (self.__lastResponseTime, 0),
        ):
            kept = {node: table.get(node, initial) for node in nodes}
            table.clear()
            table.update(kept)

    # -- elections (Raft section 5.2)

    def campaign(self) -> dict[str, tuple[int, int]]:
        """Become a candidate. Return each voter's RequestVote (index, term), in no order."""
        self.resign()
        self.__raftElectionDeadline = -math.inf
        self.doTick()
        requests, self._outbox.messages = self._outbox.messages, []
        return {
            node: (request["last_log_index"], request["last_log_term"])
            for node, request in requests
        }

    def grant_vote(self, candidate: str, term: int, last_index: int, last_term: int) -> bool:
        """Return whether ``candidate`` gets the vote. A higher term is adopted regardless."""
        request = {
            "type": "request_vote",
            "term": term,
            "last_log_index": last_index,
            "last_log_term": last_term,
        }
        return bool(self._deliver(_Node(candidate), request))

    def count_votes(self, nodes: Iterable[str]) -> None:
        """Become leader if this node is a candidate and ``nodes`` include a quorum.

        ``nodes`` must be all valid, durable votes of the term, including this node's, because every
        call counts from the start (defect ``duplicate-votes``).
        """
        self.__votesCount = 1
        for voter in sorted(self.__otherNodes.intersection(nodes)):
            self._deliver(voter, {"type": "response_vote", "term": self._log.term})

    def step_down(self, term: int) -> None:
        """Become a follower in ``term`` if it is higher than the current term."""
        if term > self._log.term:
            self.__setCurrentTerm(term, None)
            self.resign()

    def resign(self) -> None:
        """Become a follower without a known leader, and keep the current term."""
        self.__raftLeader = None
        self.__setState(base_module._RAFT_STATE.FOLLOWER)
        self._report_leader()

    # -- leader (Raft section 5.3)

    def append(self, command: bytes, proposal: Proposal | None = None) -> int:
        """Append ``command`` to the leader's log and return its index.

        ``proposal`` is called when the entry at that index is applied.

        Raises:
            RuntimeError: This node is not the leader. PySyncObj would forward the command and could
                report a wrong outcome (defects ``false-failures`` and ``reused-request-ids``).
        """
        if not self._isLeader():
            raise RuntimeError("only the leader can append a log entry")
        self._applyCommand(command, proposal)
        super()._checkCommandsToApply()
        return self._log.last_index

    def next_append(
        self, node: str, max_bytes: int, page: list[Entry] | None = None
    ) -> tuple[int, int, int, list[Entry]]:
        """Build the next AppendEntries message for ``node`` and advance its nextIndex.

        PySyncObj would send all missing entries at once, even to a follower whose log may conflict
        (defect ``pipelined-conflicts``).

        Args:
            max_bytes: Size limit for the entries, or 0 for a heartbeat without entries.
            page: Entries read from disk, which include the next one. Without them, the message
                ends before the first paged-out entry.

        Returns:
            The previous entry's index and term, the commit index, and the entries.

        Raises:
            LookupError: The previous entry has been compacted. PySyncObj would start its own
                snapshot transfer (defect ``snapshot-flood``).
        """
        next_index = self.next_index[node]
        if next_index <= self._log.first_index:
            raise LookupError(f"log entry {next_index - 1} has been compacted")
        self._max_bytes = max_bytes
        self._outbox.connected.add(node)
        self._page = page
        self.__sendAppendEntries()
        self._page = None
        _, message = self._outbox.messages.pop()
        entries = message["entries"]
        if entries and (not max_bytes or entries[0][0] is PAGED_OUT):
            self.next_index[node] = next_index
            entries = []
        return message["prevLogIdx"], message["prevLogTerm"], message["commit_index"], entries

    def acknowledge(self, node: str, index: int) -> None:
        """Record that ``node`` has persisted the log up to ``index``.

        PySyncObj would also lower nextIndex and resend the entries that are in flight (defect
        ``repeated-appends``).
        """
        next_index = self.next_index[node]
        reply = {
            "type": "next_node_idx",
            "next_node_idx": index + 1,
            "success": True,
            "reset": False,
        }
        self.__onMessageReceived(node, reply)
        if next_index > index + 1:
            self.next_index[node] = next_index

    def resume_after(self, node: str, index: int) -> None:
        """On the leader, make the next AppendEntries for ``node`` start after ``index``."""
        reply = {
            "type": "next_node_idx",
            "next_node_idx": index + 1,
            "success": False,
            "reset": True,
        }
        self.__onMessageReceived(node, reply)

    def forget(self, node: str, index: int) -> None:
        """Stop counting entries after ``index`` as stored on ``node`` (defect ``amnesia``)."""
        self.match_index[node] = min(self.match_index[node], index)

    def advance_commit(self, limit: int) -> None:
        """Advance the leader's commit index to the last entry of its term that a quorum has
        persisted (Raft section 5.4.2), but not beyond ``limit``.

        The leader's own disk counts like any other (Raft dissertation, section 10.2.1). A new
        configuration commits nothing before its own entry (see ``reconfiguration``).
        """
        self.match_index[self._host.node] = self._log.durable_index
        # PySyncObj examines every entry after its commit index, which after a restart is the entire
        # log (defect ``linear-commit``). For one ``doTick``, raise it to the start of the term.
        # Raising it to a pending configuration as well enforces the rule above.
        # This is safe only because ``doTick`` neither applies entries nor sends messages.
        committed = self.__raftCommitIndex
        start = max(committed, self.__noopIDx - 1, self._log.configurations.pending_index - 1)
        if limit <= start:
            return
        self.__raftCommitIndex = start
        self._commit_limit = limit
        self.doTick()
        self._commit_limit = 0
        if self.__raftCommitIndex == start:
            self.__raftCommitIndex = committed

    # -- follower (Raft section 5.3)

    def on_append(
        self,
        leader: str,
        term: int,
        prev_index: int,
        prev_term: int,
        commit: int,
        entries: list[Entry],
    ) -> tuple[int, bool]:
        """Handle AppendEntries from ``leader``, whose ``term`` must not be below the current term.

        The commit index advances only over entries that the message has verified (defect
        ``unverified-commit``).

        Returns:
            The next index needed, and whether the log matches the leader's below that index.
        """
        message = {
            "type": "append_entries",
            "term": term,
            "prevLogIdx": prev_index,
            "prevLogTerm": prev_term,
            "commit_index": min(commit, prev_index + len(entries)),
            "entries": entries,
        }
        reply = self._deliver(leader, message)
        return reply["next_node_idx"], reply["success"]

    def follow(self, leader: str, term: int, commit: int = 0) -> None:
        """Become a follower of ``leader`` in ``term``, and commit the log up to ``commit``.

        The log must be known to match the leader's up to ``commit``.
        """
        self._deliver(leader, {"type": "append_entries", "term": term, "commit_index": commit})

    # -- applying

    def apply_next(self, execute: Callable[[int, bytes], Any]) -> None:
        """Apply the next committed entry, and then run the callbacks of the proposals at its index.

        PySyncObj would apply an entry again after an exception (defect ``callback-exceptions``),
        and cannot halt before a failed entry. The Raft group's ``applied_index`` therefore decides
        whether the entry counts as applied. Exceptions propagate to the caller.

        Args:
            execute: Called with the entry's index and command. It must set the host's
                ``applied_index`` to that index, unless the replica stops at the entry. Its return
                value is passed to the entry's proposal.
        """
        self._execute = execute
        try:
            super().__applyLogEntries()
        finally:
            self.__raftLastApplied = self._host.applied_index

    def on_snapshot(self) -> None:
        """Copy the replica's commit index and applied index after it has installed a snapshot."""
        self.__raftCommitIndex = self._host.commit_index
        self.__raftLastApplied = self._host.applied_index

    # -- helpers

    def _deliver(self, node: str, message: Message) -> Message:
        """Pass a message from ``node`` to PySyncObj and return the reply, or an empty dict."""
        self.__onMessageReceived(node, message)
        if self.__raftLeader != self._leader:
            self._report_leader()
        replies = self._outbox.messages
        if not replies:
            return {}
        _, reply = replies.pop()
        return reply

    def _report_leader(self) -> None:
        leader = self.__raftLeader
        node = self._host.node
        if leader == node:
            # PySyncObj changes its role before it clears the leader.
            leader = node if self._isLeader() else None
        if leader != self._leader:
            self._leader = leader
            self._host.on_leader(leader)


Engine = SyncObj
