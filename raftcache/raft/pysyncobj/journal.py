"""PySyncObj's journal interface, implemented on ``Log``."""

# ruff: noqa: N802, N803
from collections.abc import Callable

import pysyncobj.journal

from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import PAGED_OUT, Entry
from raftcache.runtime.buggify import mark


class Journal(pysyncobj.journal.Journal):  # type: ignore[misc]
    """A group's log as a PySyncObj journal.

    The inherited methods that delete entries raise ``NotImplementedError``, so PySyncObj can
    truncate the log only through ``add``.

    Args:
        commit_index: Initial commit index, which is the index of the restored snapshot. The commit
            index is not persisted (defect ``stored-commit-index``).
        on_commit: Called with PySyncObj's commit index whenever it may have advanced.
    """

    def __init__(self, log: Log, commit_index: int, on_commit: Callable[[int], None]) -> None:
        self._log = log
        self._initial_commit_index = commit_index
        self._on_commit = on_commit

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry unless the log already contains it.

        Only a conflicting entry truncates the log (Raft figure 2, defect ``truncating-appends``).
        """
        log = self._log
        if idx <= log.last_index:
            if log.term_at(idx) == term:
                return
            mark("follower replaced conflicting log entries")
            log.truncate(idx)
        log.append(command, term)

    def __getitem__(self, item: int) -> Entry:
        entry = self._log.entries[item]
        if entry[0] is PAGED_OUT:
            return PAGED_OUT, self._log.first_index + item % len(self), entry[2]
        return entry

    def __len__(self) -> int:
        return len(self._log.entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        self._on_commit(raftCommitIndex)

    def getRaftCommitIndex(self) -> int:
        return self._initial_commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        self._log.vote(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self._log.term

    def getVotedForNodeId(self) -> str | None:
        return self._log.voted_for
