"""A group's vote on a conditional epoch, which accepts or rejects each ``Share`` separately.

``cluster.txn.epochs`` describes the protocol.
"""

from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter, lt
from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.command_batch import LIGHT_PARTS
from raftcache.cache.engine.sessions import Sessions
from raftcache.cache.engine.transaction import Transaction, aborted_by, is_failure
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import Atomic, Inspect, Prepare, Result, SessionId, Share, Status

EXCLUDED: Final = Result(Status.LOCKED)
"""The result of each operation in a share that was not evaluated, and must run alone."""

_SESSION: Final = attrgetter("session")
_START: Final = attrgetter("start")
_STATUS: Final = attrgetter("status")
_STOP: Final = attrgetter("stop")


class SharedVote(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a group retains of ``Prepare.shares``."""

    accepted: tuple[Share, ...]
    keys: tuple[bytes, ...]
    """The key of each operation in the slice."""
    rejected: tuple[int, ...] = ()
    """The members that this group has rejected and, after the decision, that any group has."""

    def keys_of(self, members: Collection[int]) -> set[bytes]:
        """Return the keys of the accepted shares of ``members``."""
        shares = (each for each in self.accepted if each.member in members)
        return {key for each in shares for key in self.keys[each.start : each.stop]}

    def without(self, members: Collection[int]) -> SharedVote:
        accepted = tuple(each for each in self.accepted if each.member not in members)
        return SharedVote(accepted, self.keys, tuple(sorted({*self.rejected, *members})))

    def record_results(self, cache: Cache, sessions: Sessions, parts: tuple[Result, ...]) -> None:
        """Store in each session what a vote on its transaction alone would have stored."""
        for share in filter(_SESSION, self.accepted):
            assert share.session is not None
            result = Result(Status.OK, parts=parts[share.start : share.stop])
            sessions.remember(cache, *share.session, result)


def sessions_of(shares: Iterable[Share]) -> list[SessionId]:
    return [*filter(None, map(_SESSION, shares))]


def has_valid_shares(op: Prepare) -> bool:
    """Return whether the shares partition a slice of light operations, and share no session."""
    part = op.part
    if type(part) is not Atomic or part.watched or op.session or not part.independent:
        return False
    starts = [*map(_START, op.shares)]
    stops = [*map(_STOP, op.shares)]
    names = [name for name, _, _ in sessions_of(op.shares)]
    return (
        [0, *stops] == [*starts, len(part.ops)]
        and all(map(lt, starts, stops))
        and len({*names}) == len(names)
        and LIGHT_PARTS.issuperset(map(type, part.ops))
    )


class Verdicts:
    """The rejections among the shares of ``op``, which must satisfy ``has_valid_shares``."""

    def __init__(self, cache: Cache, sessions: Sessions, op: Prepare) -> None:
        assert type(op.part) is Atomic
        self._cache = cache
        self._sessions = sessions
        self._op = op
        self._part = op.part
        self.keys = tuple([each.key for each in op.part.ops])
        self._rejections: dict[Share, Sequence[Result]] = {}
        """The results that replace those of each rejected share."""
        self.failures: list[tuple[SessionId, Result]] = []
        """The session and the result of each failed share that has a session."""

    @property
    def rejected(self) -> set[int]:
        return {share.member for share in self._rejections}

    def screen(self, blocked: Collection[Share]) -> Prepare:
        """Return the request to evaluate, in which the shares rejected so far change nothing.

        ``blocked`` has the shares whose keys or session another transaction has locked.
        """
        cache = self._cache
        needs_test = bool(blocked or cache.refresh_leases.table)
        for share in self._op.shares:
            if (needs_test or share.session) and (share in blocked or self._runs_alone(share)):
                self._rejections[share] = [EXCLUDED] * (share.stop - share.start)
            elif share.watched and not Transaction(cache).validate(share.watched):
                changed = aborted_by(
                    Result(Status.PRECONDITION_FAILED), 0, share.stop - share.start
                )
                self._rejections[share] = changed.parts
        if not self._rejections:
            return self._op
        ops = [*self._part.ops]
        for share in self._rejections:
            ops[share.start : share.stop] = map(Inspect, self.keys[share.start : share.stop])
        return replace(self._op, part=replace(self._part, ops=tuple(ops)))

    def _runs_alone(self, share: Share) -> bool:
        """Return whether the session does not admit a new write, or a key has a refresh lease.

        Evaluating a write ends that lease, even if a condition of the share then fails.
        """
        cache = self._cache
        leases = cache.refresh_leases
        keys = self.keys[share.start : share.stop] if leases.table else ()
        for key in keys:
            if leases.token(key, cache.time_ms):
                return True
        return bool(share.session and self._sessions.check_retry(cache, *share.session))

    def judge(self, evaluated: Result) -> Result:
        """Reject the shares with a failed operation, and return the results of the slice."""
        if max(map(_STATUS, evaluated.parts)) > Status.CREATED:
            for share in self._op.shares:
                if not (share.independent or share in self._rejections):
                    self._reject_if_failed(share, evaluated.parts[share.start : share.stop])
        if not self._rejections:
            return evaluated
        parts = [*evaluated.parts]
        for share, results in self._rejections.items():
            parts[share.start : share.stop] = results
        return Result(Status.OK, parts=tuple(parts))

    def _reject_if_failed(self, share: Share, results: Sequence[Result]) -> None:
        if max(map(_STATUS, results)) <= Status.CREATED:
            return
        for index, result in enumerate(results):
            if is_failure(self._part.ops[share.start + index], result):
                rejection = aborted_by(result, index, len(results))
                self._rejections[share] = rejection.parts
                if share.session is not None:
                    self.failures.append((share.session, rejection))
                return
