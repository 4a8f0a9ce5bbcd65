"""Cross-group forms of ``LMOVE``, ``LMPOP``, ``ZMPOP``, ``SMOVE``, ``XREAD`` and similar commands.

These commands access only a few elements of potentially large collections, so copying the
collections to one node would be wasteful. Instead, a command reads the current state, then submits
a transaction of single-key commands that is conditional on that state. If the state has changed,
the command retries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Final, TypeVar

from raftcache.cache.ops import Atomic, Get, Query, Result, Simple, Status
from raftcache.cache.types.sets import Set
from raftcache.cluster.batches import FinishCallback, extended, final_deadline
from raftcache.cluster.txn.coordinator import cause_of, split_result
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec, operation_for
from raftcache.compat.redis.commands.blocking import MOVE_CONFLICT
from raftcache.compat.redis.commands.context import WRONG_TYPE
from raftcache.compat.redis.commands.lists import is_left
from raftcache.compat.redis.commands.plans import render_call, stored_key
from raftcache.compat.redis.commands.streams.reading import parse_read
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.plans import DeferredPlan, Steps
from raftcache.compat.redis.server.replies import (
    NULL,
    NULL_ARRAY,
    ONE,
    ZERO,
    RedisError,
    bulk,
    checked,
    checked_any_type,
    join_chunks,
)
from raftcache.compat.redis.server.session import Session

NULL_REPLIES: Final = frozenset((*NULL, *NULL_ARRAY))
"""The null replies, which mean that a command found no elements."""
_CONFLICT: Final = "TRYAGAIN Every attempt conflicted with concurrent writes; nothing was popped"

_T = TypeVar("_T")
SubSteps = Generator[DeferredPlan, Sequence[Result], _T]
"""A helper generator that a multi-step command runs with ``yield from`` (see ``Steps``)."""


class CommandAttempt:
    """One attempt to run a command such as ``LMOVE`` without blocking, on keys of any groups."""

    def __init__(self, session: Session, spec: CommandSpec, arguments: Sequence[bytes]) -> None:
        assert spec.find_keys is not None
        self._session, self._backend = session, session.backend
        self._spec, self._arguments = spec, arguments
        self._names = spec.find_keys(arguments)
        self.keys = [stored_key(session.database, name) for name in self._names]
        self._deadline = self._session.deadline()

    def reply(self) -> SubSteps[bytes]:
        """Run the command and return its reply, or raise ``RedisError``."""
        if self._backend.in_one_group(self.keys):
            return join_chunks(
                render_call((yield from self._execute(self.make_op(*self._arguments))))
            )
        return (yield from _CROSS_GROUP_METHODS[self._spec.cross_group](self))

    def start(self, steps: Steps) -> Steps:
        """Run ``steps`` with the timeout measured from the command's arrival."""
        if (connection := self._session.connection) is not None:
            self._deadline = self._session.deadline(connection.arrival.since or None)
        if not self._before_deadline:
            checked(Result(Status.UNAVAILABLE))
        return (yield from steps)

    # -- operations

    def make_op(self, *arguments: bytes, name: str = "") -> Simple:
        """Return the operation for the command ``name``, by default the client's command."""
        spec = COMMANDS_BY_NAME[name] if name else self._spec
        return operation_for(spec, arguments, self._session.database, self._session.resp3)

    def read(self, ops: Sequence[Get | Query]) -> SubSteps[Sequence[Result]]:
        """Submit reads and return their results. The reads are not atomic across groups."""
        return self._wait(partial(self._backend.submit, ops))

    def _wait(self, submit: Callable[[float, FinishCallback], None]) -> SubSteps[Sequence[Result]]:
        """Return the results of ``submit``, and keep any deadline extension for later steps."""
        results = yield DeferredPlan(lambda _, finish: submit(self._deadline, finish))
        self._deadline = extended(self._deadline, final_deadline(results, self._deadline))
        return results

    def _execute(self, op: Simple | Atomic) -> SubSteps[Sequence[Result]]:
        return self._wait(lambda _, finish: self.submit(op, finish))

    def submit(self, op: Simple | Atomic, finish: FinishCallback) -> None:
        """Submit the command's main operation, as opposed to its preparatory reads."""
        if isinstance(op, Atomic):
            self._backend.service.atomically(op, self._deadline, finish)
        else:
            self._backend.submit((op,), self._deadline, finish)

    def _run_transaction(
        self, *ops: Simple, missing: Sequence[bytes] = ()
    ) -> SubSteps[list[bytes] | None]:
        """Run ``ops`` atomically. Return None if a ``missing`` key exists or ``expect`` fails."""
        (result,) = yield from self._execute(
            Atomic(ops, watched=tuple((key, 0) for key in missing))
        )
        if checked(cause_of(result)).status is Status.OK:
            return [join_chunks(render_call((part,))) for part in result.parts]
        for part in result.parts:
            if part.status is Status.PRECONDITION_FAILED and part.value:
                if part.value == MOVE_CONFLICT.encode():
                    return None
                raise RedisError(part.value.decode())
        return None

    def probe(self, keys: Sequence[bytes]) -> SubSteps[list[Result]]:
        """Read ``keys`` atomically to learn which exist and what types they have."""
        reads = tuple(map(Get, keys))
        if self._backend.in_one_group(keys):
            return [*map(checked_any_type, (yield from self.read(reads)))]
        (result,) = yield from self._wait(partial(self._backend.service.atomically, Atomic(reads)))
        return [*map(checked_any_type, split_result(result, len(reads)))]

    @property
    def _before_deadline(self) -> bool:
        return self._backend.now() < self._deadline

    # -- cross-group commands

    def pop_first(self) -> SubSteps[bytes]:
        """Run a multi-key pop, such as ``BLPOP``, on the first of its keys that exists."""
        arguments, count = self._arguments, len(self._names)
        # Number of arguments before the keys: the timeout, if any, and ``numkeys``.
        leading = 0 if self._spec.keys_at[0] else 1 + ("blocking" in self._spec.flags)
        head, tail = (
            [*arguments[: leading - 1], b"1"] if leading else [],
            arguments[leading + count :],
        )
        while self._before_deadline:
            found = yield from self.probe(self.keys)
            index = next((i for i, x in enumerate(found) if x.status is not Status.NOT_FOUND), None)
            if index is None:
                return NULL_ARRAY[self._session.resp3]
            pop = self.make_op(*head, self._names[index], *tail)
            replies = yield from self._run_transaction(pop, missing=self.keys[:index])
            if replies is not None and replies[0] not in NULL_REPLIES:
                return replies[0]
        raise RedisError(_CONFLICT)

    def move_element(self) -> SubSteps[bytes]:
        """Run ``LMOVE`` or one of its variants."""
        source, destination, *rest = self._arguments
        from_left, to_left = map(is_left, rest[:2]) if len(rest) >= 2 else (False, True)
        peek = self.make_op(source, b"0" if from_left else b"-1", name="lindex")
        assert isinstance(peek, Query)
        locks = self._backend.shared(_MoveLocks)
        yield DeferredPlan(lambda _, finish: locks.acquire(peek.key, finish))
        try:
            while self._before_deadline:
                end = join_chunks(render_call((yield from self.read((peek,)))))
                if end in NULL_REPLIES:
                    return end
                element = _first_string(end)
                if (
                    yield from self._run_transaction(
                        self.make_op(
                            source, b"LEFT" if from_left else b"RIGHT", element, name="expect"
                        ),
                        self.make_op(source, name="lpop" if from_left else "rpop"),
                        self.make_op(destination, element, name="lpush" if to_left else "rpush"),
                    )
                ):
                    return bulk(element)
        finally:
            locks.release(peek.key)
        raise RedisError(MOVE_CONFLICT)

    def move_member(self) -> SubSteps[bytes]:
        """Run ``SMOVE``."""
        source, destination, member = self._arguments
        source_result, destination_result = yield from self.probe(self.keys)
        if source_result.status is Status.NOT_FOUND:
            return ZERO
        if destination_result.status is Status.OK or (
            destination_result.status is Status.WRONG_TYPE
            and destination_result.flags != Set.number
        ):
            raise RedisError(WRONG_TYPE)
        moved = yield from self._run_transaction(
            self.make_op(source, b"MEMBER", member, name="expect"),
            self.make_op(source, member, name="srem"),
            self.make_op(destination, member, name="sadd"),
        )
        return ONE if moved else ZERO

    def read_streams(self) -> SubSteps[bytes]:
        """Run ``XREAD`` or ``XREADGROUP``. An ``XREAD`` that finds nothing is not logged."""
        read = parse_read(self._spec.name, self._arguments)
        head = self._arguments[: -2 * len(read.keys)]
        ops = [self.make_op(*head, *pair) for pair in zip(read.keys, read.ids, strict=True)]
        replies: list[bytes] = []
        if queries := [op for op in ops if isinstance(op, Query)]:
            replies = [join_chunks(render_call((x,))) for x in (yield from self.read(queries))]
        if not replies or not NULL_REPLIES.issuperset(replies):
            replies = (yield from self._run_transaction(*ops)) or []
        found = [reply for reply in replies if reply not in NULL_REPLIES]
        if not found:
            return NULL_ARRAY[self._session.resp3]
        # Each reply is an array or a map with a single stream.
        return b"%b%d\r\n" % (found[0][:1], len(found)) + b"".join(x[4:] for x in found)

    def last_ids(self, names: Sequence[bytes]) -> SubSteps[list[bytes]]:
        """Return the ID of the last entry of each stream, or ``0-0`` if it has no entries."""
        ops = [self.make_op(name, b"+", b"-", b"COUNT", b"1", name="xrevrange") for name in names]
        results = yield from self.read([op for op in ops if isinstance(op, Query)])
        return [_first_string(join_chunks(render_call((each,)))) or b"0-0" for each in results]


def _first_string(reply: bytes) -> bytes:
    """Return the first bulk string in a nested array reply, or an empty string if there is none."""
    length, _, rest = reply.partition(b"$")[2].partition(b"\r\n")
    return rest[: int(length or 0)]


class _MoveLocks:
    """FIFO locks that serialize a node's moves from one list, which would otherwise conflict."""

    def __init__(self, _backend: Backend) -> None:
        self._waiting: dict[bytes, deque[FinishCallback]] = {}

    def acquire(self, key: bytes, resume: FinishCallback) -> None:
        """Call ``resume`` once the lock on ``key`` is acquired."""
        waiters = self._waiting.setdefault(key, deque())
        waiters.append(resume)
        if len(waiters) == 1:
            resume(())

    def release(self, key: bytes) -> None:
        waiters = self._waiting[key]
        waiters.popleft()
        if waiters:
            waiters[0](())
        else:
            del self._waiting[key]


_CROSS_GROUP_METHODS: Final[dict[str, Callable[[CommandAttempt], SubSteps[bytes]]]] = {
    "pop": CommandAttempt.pop_first,
    "move": CommandAttempt.move_element,
    "smove": CommandAttempt.move_member,
    "streams": CommandAttempt.read_streams,
}
"""The implementation of each value of ``CommandSpec.cross_group``."""
