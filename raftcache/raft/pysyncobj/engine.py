"""``Engine``: elections, votes and truncations, decided by PySyncObj."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

import pysyncobj.syncobj as core_module
from pysyncobj import SyncObj, SyncObjConf

from raftcache.raft.log import Log
from raftcache.raft.log_entries import Entry
from raftcache.raft.pysyncobj.journal import Journal
from raftcache.raft.pysyncobj.transport import CoreNode, Outlet

_NEVER_S: Final = 1e15
_AT_ONCE_S: Final = 1e-9
_UNBOUNDED_BYTES: Final = 2**60

# PySyncObj warns whenever a follower needs a snapshot. ``snapshot_transfer`` sends these.
logging.getLogger("pysyncobj.serializer").disabled = True

core_module.PIPE_NOTIFIER_ENABLED = False


class _NoPoller:
    """Replaces PySyncObj's poller, which has nothing to poll, and saves a system call for each
    tick."""

    def poll(self, timeout: float) -> None:
        pass


def _other(name: str) -> CoreNode:
    """The one other node that PySyncObj knows, by the name of the replica that speaks."""
    return CoreNode(name, 1)


class Engine:
    """One ``SyncObj``. The caller checks the messages that it passes on.

    PySyncObj's own changes of members cannot be made safe. So it is not told who they are: its
    group has this ``node`` and one other, which stands for all others and votes when a majority of
    them has (``win``).

    ``on_leader(leader)`` is called when the leader of the current term has changed, as far as this
    node knows; ``None``: there is none. When this node has won an election, that is before it
    appends anything."""

    def __init__(self, node: str, log: Log, on_leader: Callable[[str | None], None]) -> None:
        self._node = node
        self._log = log
        self._on_leader = on_leader
        self._leader: str | None = None
        self._others, self._stranger = CoreNode("*", 1), CoreNode("", 2)
        self._answer: dict[str, Any] = {}
        self._outlet = Outlet(self._on_answer)
        conf = SyncObjConf(
            autoTick=False,
            commandsQueueSize=0,
            commandsWaitLeader=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=_AT_ONCE_S,
            appendEntriesBatchSizeBytes=_UNBOUNDED_BYTES,
            raftMinTimeout=_NEVER_S,
            raftMaxTimeout=2 * _NEVER_S,
            connectionTimeout=3 * _NEVER_S,
            leaderFallbackTimeout=2 * _AT_ONCE_S,
            logCompactionMinEntries=_UNBOUNDED_BYTES,
            logCompactionMinTime=_NEVER_S,
            onStateChanged=lambda _before, _now: self._look(),
        )
        create_journal = core_module.createJournal
        core_module.createJournal = lambda _file: Journal(log)
        try:
            self._core = SyncObj(CoreNode(node, 0), [self._others], conf, transport=self._outlet)
        finally:
            core_module.createJournal = create_journal
        self._core._poller = _NoPoller()
        # PySyncObj campaigns only if some node is connected. This one is no member, so nothing is
        # sent to it.
        self._outlet._onNodeConnected(self._stranger)

    def _look(self) -> None:
        """Call ``on_leader`` if the leader has changed."""
        node = self._core._getLeader()
        leader = node.name or None if node is not None else None
        if leader == self._node and not self._core._isLeader():
            leader = None
        if leader != self._leader:
            self._leader = leader
            self._on_leader(leader)

    def _on_answer(self, _node: str, message: dict[str, Any]) -> None:
        self._answer = message

    def _tell(self, node: CoreNode | None, **message: Any) -> dict[str, Any]:
        """Give PySyncObj a message of the current term or a later one. Returns its answer."""
        self._answer = {}
        self._outlet._onMessageReceived(node, message)
        self._look()
        return self._answer

    # -- elections (Raft section 5.2)

    def campaign(self) -> None:
        """Become a candidate in the next term, with this node's own vote."""
        # PySyncObj campaigns at its next tick if the leader that it knows, or ``None``, says
        # ``timeout_now``.
        self._tell(self._core._getLeader(), type="timeout_now", term=self._log.term)
        self._tick()

    def grant(self, candidate: str, term: int, last_index: int, last_term: int) -> bool:
        """Decide about a vote for ``candidate``, whose log ends with an entry of ``last_term`` at
        ``last_index``. A higher ``term`` becomes the current one in any case."""
        return bool(self._request_vote(_other(candidate), term, last_index, last_term))

    def _request_vote(
        self, candidate: CoreNode, term: int, last_index: int, last_term: int
    ) -> dict[str, Any]:
        return self._tell(
            candidate,
            type="request_vote",
            term=term,
            last_log_index=last_index,
            last_log_term=last_term,
        )

    def win(self) -> None:
        """A majority has voted for this node in the current term: lead, if it still campaigns."""
        self._tell(self._others, type="response_vote", term=self._log.term)

    def step_down(self, term: int) -> None:
        """Become a follower in ``term``, which is higher than the current one. PySyncObj does that
        when a vote is requested. This one is not granted: the log of its candidate would end in
        term -1."""
        self._request_vote(self._stranger, term, 0, -1)

    def resign(self) -> None:
        """Stop leading in the current term."""
        # A leader steps down at any tick: its ``leaderFallbackTimeout`` is always over.
        self._tick()

    def _tick(self) -> None:
        self._core.doTick(0.0)
        self._look()

    # -- AppendEntries (Raft section 5.3)

    def follow(self, leader: str, term: int) -> None:
        """``leader`` leads in ``term``."""
        self._tell(_other(leader), type="append_entries", term=term, commit_index=0)

    def replace(
        self, leader: str, term: int, previous: int, previous_term: int | None, entries: list[Entry]
    ) -> tuple[int, bool]:
        """Replace everything in the log after the entry at ``previous`` by the leader's
        ``entries``. Returns the index of the entry that is needed next, and whether it was done:
        not if the entry at ``previous`` is missing, or not of ``previous_term``."""
        answer = self._tell(
            _other(leader),
            type="append_entries",
            term=term,
            commit_index=0,
            entries=entries,
            prevLogIdx=previous,
            prevLogTerm=previous_term,
        )
        return answer["next_node_idx"], answer["success"]

    def close(self) -> None:
        """Release PySyncObj's resources."""
        self._core.destroy()
