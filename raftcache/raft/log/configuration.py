"""Raft configurations (sets of voters) and their tracking in the log.

A configuration is a log entry that takes effect as soon as it is appended, committed or not (Raft
dissertation, section 4.1). If the entry is truncated, the previous configuration takes effect
again. A snapshot includes the last configuration that it covers. See ``reconfiguration`` for how a
leader changes the configuration.
"""

from collections.abc import Callable

import msgspec

from raftcache.raft.log.log_entries import CONFIGURATION


class Configuration(msgspec.Struct, array_like=True, frozen=True):
    """The set of voters of a group.

    Attributes:
        version: Increases with every change. 0 means assumed from the initial placement.
        voters: Node IDs, with the preferred leader first.
        recovery_term: Term of the last forced recovery, or 0 (see ``recovery``).
    """

    version: int = 0
    voters: tuple[str, ...] = ()
    recovery_term: int = 0

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    def encode(self) -> bytes:
        """Encode the configuration as a log entry command."""
        return CONFIGURATION + msgspec.msgpack.encode(self)


def decode_configuration(command: bytes) -> Configuration:
    """Decode the result of ``Configuration.encode``. Raises ``ValueError`` if it is invalid."""
    try:
        configuration = msgspec.msgpack.decode(command[1:], type=Configuration)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    if not 0 < len(configuration.voters) == len(set(configuration.voters)):
        raise ValueError(f"empty or duplicate voters: {configuration.voters}")
    return configuration


class ConfigurationTracker:
    """Tracker for the committed and pending configurations of one replica."""

    def __init__(self) -> None:
        self.committed = Configuration()
        self.latest = self.committed
        """Configuration currently in effect."""
        self.pending_index = 0
        """Index of the last unapplied configuration entry, or 0."""
        self._pending: list[tuple[int, Configuration]] = []
        """Unapplied configuration entries, with their indexes."""
        self.on_change: Callable[[], None] = lambda: None
        """Callback invoked when ``latest`` changes."""

    @property
    def settled(self) -> bool:
        """Whether no configuration change is in progress."""
        return not self._pending

    def on_appended(self, index: int, command: bytes) -> None:
        self._pending.append((index, decode_configuration(command)))
        self._update_latest()

    def on_truncated(self, index: int) -> None:
        self._pending = [each for each in self._pending if each[0] < index]
        self._update_latest()

    def on_applied(self) -> None:
        """Mark the oldest pending configuration as committed."""
        self.on_committed(self._pending.pop(0)[1])

    def on_applied_through(self, index: int) -> None:
        while self._pending and self._pending[0][0] <= index:
            self.on_applied()

    def on_committed(self, configuration: Configuration) -> None:
        """Record a committed configuration learned from the log, a snapshot or another replica."""
        if configuration.version > self.committed.version or not self.committed.voters:
            self.committed = configuration
        self._update_latest()

    def _update_latest(self) -> None:
        self.pending_index = self._pending[-1][0] if self._pending else 0
        before, self.latest = self.latest, self.committed
        # A replica that is catching up may know a newer configuration than its log contains.
        if self._pending and self._pending[-1][1].version >= self.committed.version:
            self.latest = self._pending[-1][1]
        if self.latest != before:
            self.on_change()
