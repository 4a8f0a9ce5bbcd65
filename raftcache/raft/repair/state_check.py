"""Detection of diverged replicas, similar to etcd's corruption check.

The leader periodically starts a check (a *round* in the code) by announcing its last log index.
When a voter has applied exactly that entry, it takes a snapshot, hashes it one chunk at a time, and
sends the digest to the other voters. Nothing is written to the log. Each replica compares the
digests itself, so the leader is not privileged:

- If a majority of the voters share a digest and this replica's digest differs, this replica stops
  (see ``fail_stop``).
- If digests differ and none has a majority, the replica only reports a conflict.

Equal states have equal snapshots, so digests at the same index differ only if the states do. That
also holds between releases, because a new encoding needs a new cluster version.

A replica can also request a check (see ``cluster.control.upgrades``). A state that was just copied
proves nothing about the replica's rules, so it first follows the log for ``TRIAL_S``.
"""

from collections import Counter
from collections.abc import Iterator
from math import inf
from typing import Final

import mmh3
import structlog

from raftcache.raft import messages as wire
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.group import RaftGroup

STAGGERED_GROUPS: Final = 16
"""Number of time slots, within half the check interval, over which groups spread their checks."""
TRIAL_S: Final = 10.0

_logger = structlog.get_logger()


class StateCheck:
    """One replica's part in the state check."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self._round = (0, 0)
        """Term and sequence number of the latest check."""
        self._index = 0
        self.pending_index = 0
        """Log index at which this replica must compute a state digest, or 0 if none is pending."""
        self._chunks: Iterator[bytes] | None = None
        self._hasher = mmh3.mmh3_x64_128()
        self._digests: dict[str, bytes] = {}
        offset = group.id % STAGGERED_GROUPS / (2 * STAGGERED_GROUPS)
        self._active_at = self._runtime.now() - offset * group.options.state_check_interval_s
        self._mismatch_round = (0, 0)
        self.verified_index = 0
        """Last log index at which this replica's state digest matched that of the majority."""
        self.verified = 0
        self._verified_round = (0, 0)
        self.mismatches = 0
        """Number of state checks in which this replica saw differing digests."""
        self.conflict = False
        """Whether the digests differ and none has a majority."""
        self._trial_s = self._retry_s = min(TRIAL_S, group.options.state_check_interval_s)
        self._trial_ends_at = inf
        self._request_at = -inf
        self._hashed_after_trial = self._compared = False

    @property
    def compared(self) -> bool:
        """Whether all voters took part in a check after ``TRIAL_S``, or no check is possible."""
        return self._compared or not (self._trial_s and self._group.other_voters)

    def on_timer(self) -> None:
        """Start a check on the leader if one is due."""
        group = self._group
        interval_s = self._group.options.state_check_interval_s
        if self._trial_ends_at == inf and group.caught_up:
            self._trial_ends_at = self._runtime.now() + self._trial_s
        if not (interval_s and group.leader_ready and group.other_voters):
            return
        if self._runtime.now() - self._active_at >= interval_s or buggify(
            "state digests compared early"
        ):
            self._start()

    def request(self) -> bool:
        """Request a check from the leader and return True, unless it is too early for one."""
        group = self._group
        now = self._runtime.now()
        if now < max(self._trial_ends_at, self._request_at) or self._chunks is not None:
            return False
        if group.leader is None or not all(map(group.network.connected, group.other_voters)):
            return False
        # A new round discards the digests of the last, so the slowest voter needs ever more time.
        self._request_at = now + self._retry_s
        self._retry_s = min(2 * self._retry_s, group.options.state_check_interval_s)
        if group.is_leader:
            self._start()
        else:
            group.network.send(group.leader, wire.StateDigest(group.id, self._log.term, 0, 0, b""))
        return True

    def _start(self) -> None:
        if self._group.leader_ready and self._chunks is None:
            self._join((self._log.term, self._round[1] + 1), self._log.last_index)
            self._broadcast(b"")

    def on_digest(self, node: str, message: wire.StateDigest) -> None:
        """Record a peer's digest, first joining its round if that is newer."""
        round_ = message.term, message.round
        if message.term != self._log.term:
            return
        if not message.round:
            self._start()
            return
        # A slow replica finishes its current round first, or it might never complete one.
        if round_ > self._round and self._chunks is None:
            self._join(round_, message.index)
        if message.digest and (round_, message.index) == (self._round, self._index):
            self._digests[node] = message.digest
            self._evaluate()

    def _join(self, round_: tuple[int, int], index: int) -> None:
        group = self._group
        self._round = round_
        self._index = index
        self._digests = {}
        self._active_at = self._runtime.now()
        eligible = group.fail_stop.stop is None and group.is_voter
        self.pending_index = index if eligible and index >= group.applied_index else 0
        if self.pending_index == group.applied_index:
            self.begin()

    def begin(self) -> None:
        """Start hashing. Call immediately after applying the entry at ``pending_index``."""
        self.pending_index = 0
        if self._group.fail_stop.may_snapshot:
            self._chunks = self._group.snapshots.take()
            self._hasher = mmh3.mmh3_x64_128()
            self._hasher.update(self._group.machine.derived_state())
            self._hashed_after_trial = self._runtime.now() >= self._trial_ends_at
            self._runtime.background.run(self._hash_next)

    def _hash_next(self) -> bool:
        if self._chunks is None:
            return False
        try:
            chunk = next(self._chunks, None)
        except Exception:
            _logger.exception("failed to compute state digest", group=self._group.id)
            self._chunks = None
            return False
        if chunk is not None:
            self._hasher.update(chunk)
            return True
        self._chunks = None
        self._active_at = self._runtime.now()
        self._digests[self._group.node] = digest = self._hasher.digest()
        self._broadcast(digest)
        self._evaluate()
        return False

    def _broadcast(self, digest: bytes) -> None:
        group = self._group
        message = wire.StateDigest(group.id, *self._round, self._index, digest)
        for node in group.other_voters:
            group.network.send(node, message)

    def _evaluate(self) -> None:
        group = self._group
        digests = self._digests
        counts = Counter(digests[node] for node in group.voters if node in digests)
        if self._hashed_after_trial and group.is_voter and counts.total() == len(group.voters):
            self._compared = True
        if len(counts) > 1 and self._mismatch_round != self._round:
            mark("state digests differ")
            self._mismatch_round = self._round
            self.mismatches += 1
            found = {node: digest.hex() for node, digest in digests.items()}
            _logger.error("state digests differ", group=group.id, index=self._index, digests=found)
        majority_digest = next(
            (each for each, count in counts.items() if count >= group.majority), None
        )
        if majority_digest is None:
            self.conflict = self.conflict or len(counts) > 1
            return
        self.conflict = False
        local_digest = digests.get(group.node, b"")
        if local_digest == majority_digest and self._verified_round != self._round:
            self._verified_round = self._round
            self.verified_index = self._index
            self.verified += 1
        elif local_digest and local_digest != majority_digest:
            group.fail_stop.on_diverged()

    def cancel(self) -> None:
        """Discard the local digest, because the state is being replaced or discarded."""
        self.pending_index = 0
        self._chunks = None
        self._trial_ends_at = inf
        self._digests.pop(self._group.node, None)
