"""Blocking commands: ``BLPOP`` and similar, and ``XREAD`` and ``XREADGROUP`` with ``BLOCK``.

A client joins the wait queues at the leaders of its keys, which requires no log entry. When a
leader wakes it, its node attempts the nonblocking form of the command. If the attempt finds
nothing, the client keeps its queue position and waits again.

A timeout, ``CLIENT UNBLOCK`` or the loss of a permission takes effect once no pop can be in
progress. If a pop has already removed an element, the client receives that element instead.

See ``compat.redis.blocking`` for the wait queues, and ``cross_group`` for the attempts.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from math import inf
from typing import Final, NamedTuple

from raftcache.cache.ops import ExecuteMany, Query, Result, Status
from raftcache.cache.types.collection import WaitCondition
from raftcache.cache.types.lists import List
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.cache.types.streams import Stream, pack_id
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.usage.requests import sample
from raftcache.compat.redis.blocking.blocked_clients import Waiter
from raftcache.compat.redis.blocking.wait_queues import memory_of
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec
from raftcache.compat.redis.commands.blocking import timeout_ms
from raftcache.compat.redis.commands.lists import is_left, parse_mpop
from raftcache.compat.redis.commands.plans import render_call
from raftcache.compat.redis.commands.sorted_sets.members import SortedSetPopArgs
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.commands.streams.ids import parse_id
from raftcache.compat.redis.commands.streams.reading import MAX_DELIVERED, parse_read
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.commands.keyspace.cross_group import NULL_REPLIES, CommandAttempt
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    NULL_ARRAY,
    UNAVAILABLE,
    RedisError,
    error,
    join_chunks,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl.user import denial_message

MAX_BLOCKING_KEYS: Final = 1024
"""Maximum number of keys in a blocking command."""
BLOCKED_BYTES: Final = 4096
"""Memory overhead of a blocked command, excluding its arguments and wait queue entries."""
MAX_TIMER_S: Final = 86_400.0
"""Maximum delay of a single timer, because event loops reject arbitrarily long ones."""
_UNBLOCKED: Final = error("UNBLOCKED client unblocked via CLIENT UNBLOCK")
_AWAKE: Final = (Result(Status.OK),)


def plan_standalone(session: Session, args: list[bytes], planned: Plan) -> Plan:
    """Plan a command that may block or span groups, outside a transaction or script.

    If it does neither, return ``planned``.
    """
    spec = COMMANDS_BY_NAME[args[0].lower().decode()]
    arguments = args[1:]
    attempt = CommandAttempt(session, spec, arguments)
    condition = _block_condition(spec, arguments) if "blocking" in spec.flags else None
    if condition is not None and session.connection is not None:
        if len(attempt.keys) > MAX_BLOCKING_KEYS:
            raise RedisError(
                f"ERR too many keys for a blocking command; the limit is {MAX_BLOCKING_KEYS}"
            )
        return partial(attempt.start, BlockedCommand(session, spec, arguments, condition).run)
    if session.backend.in_one_group(attempt.keys):
        return planned
    return partial(attempt.start, attempt.reply)


class _BlockCondition(NamedTuple):
    """The condition on which a blocking command waits.

    Attributes:
        timeout_ms: The timeout, or 0 to wait indefinitely.
        kind: The ``Collection.number`` of the awaited type.
        takes: Maximum number of elements that the command consumes.
    """

    timeout_ms: int
    kind: int
    takes: int = 1


def _block_condition(spec: CommandSpec, arguments: Sequence[bytes]) -> _BlockCondition | None:
    """Return what the command waits for, or None if it does not block."""
    match spec.name:
        case "xread" | "xreadgroup":
            read = parse_read(spec.name, arguments)
            takes = min(read.limit or MAX_DELIVERED, MAX_DELIVERED) if spec.writes else 0
            return (
                None
                if read.block_ms is None
                else _BlockCondition(read.block_ms, Stream.number, takes)
            )
        case "blmpop":
            return _BlockCondition(
                timeout_ms(arguments[0]), List.number, parse_mpop(arguments[1:]).limit
            )
        case "bzmpop":
            return _BlockCondition(
                timeout_ms(arguments[0]),
                SortedSet.number,
                SortedSetPopArgs.parse(arguments[1:]).limit,
            )
        case "bzpopmin" | "bzpopmax":
            return _BlockCondition(timeout_ms(arguments[-1]), SortedSet.number)
        case "blmove":
            is_left(arguments[2])
            is_left(arguments[3])
    return _BlockCondition(timeout_ms(arguments[-1]), List.number)


class BlockedCommand:
    """The state of a client's blocking command."""

    def __init__(
        self,
        session: Session,
        spec: CommandSpec,
        arguments: list[bytes],
        condition: _BlockCondition,
    ) -> None:
        self._session = session
        self._backend = session.backend
        self._spec = spec
        self._arguments = arguments
        self._condition = condition
        self._expires_at = inf
        self._resume: FinishCallback | None = None
        """Callback that resumes the blocked command, or None while the command is not waiting."""
        self._waiter: Waiter | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._unblocked = False
        """Whether ``CLIENT UNBLOCK`` has requested an error."""

    # -- external events

    def unblock(self, *, with_error: bool) -> None:
        """Implement ``CLIENT UNBLOCK``. An attempt in progress still delivers its elements."""
        self._unblocked = with_error
        self._expires_at = -inf
        self._interrupt()

    def users_changed(self) -> bool:
        """Unblock the client and return True if it is no longer allowed to run its command."""
        if denied := self._denial_reply() is not None:
            self._interrupt()
        return denied

    def _denial_reply(self) -> bytes | None:
        session = self._session
        name = self._spec.name.upper().encode()
        if not self._backend.context.access.current:
            return error(UNAVAILABLE)
        denial = permissions.denial_of(
            session.user, TABLE[name], [name, *self._arguments], session.database
        )
        return denial and error(f"NOPERM {denial_message(session.user, denial)}")

    def on_closing(self) -> None:
        """Wake the command because the client has disconnected or the connection is closing."""
        self._interrupt()

    # -- steps

    async def run(self) -> bytes:
        """Wait for elements, the timeout or ``CLIENT UNBLOCK``, and return the reply."""
        backend = self._backend
        since = self._backend.service.wall()
        if self._condition.timeout_ms:
            self._expires_at = backend.now() + self._condition.timeout_ms / 1000
        if self._condition.kind == Stream.number:
            reply = await self._read_first()
            if reply not in NULL_REPLIES:
                return reply
        awaited = self._awaited()
        self._session.charge(BLOCKED_BYTES + memory_of(awaited) + sum(map(len, self._arguments)))
        outcome = None
        while outcome is None:
            outcome = await self._block(awaited, since)
        return outcome

    async def _block(self, awaited: Sequence[WaitCondition], since: float) -> bytes | None:
        """Join the wait queues and return the reply, or None if a split requires a new wait."""
        waits = self._backend.redis.waits
        ops = self._leader_ops()
        self._waiter = waiter = waits.begin(awaited, self._condition.takes, since, ops, self._wake)
        self._session.blocked = self
        try:
            while True:
                blocked_at = self._backend.now()
                await self._session.wait(self._suspend)
                self._session.blocked_s += self._backend.now() - blocked_at
                if self._backend.tick.exhausted:
                    await self._session.next_tick()
                retries = not (waiter.result or waiter.outdated)
                outcome = await self._on_wakeup() if retries else None
                if outcome is None:
                    outcome = self._served_reply(waiter, [*ops.values()])
                if outcome is not None or waiter.outdated:
                    return outcome
                waits.resume(waiter)
        finally:
            self._session.blocked = self._waiter = None  # both form reference cycles
            waits.end(waiter)

    def _served_reply(self, waiter: Waiter, ops: list[ExecuteMany | Query]) -> bytes | None:
        """Return the reply if a leader has executed the command and found elements."""
        result, waiter.result = waiter.result, None
        if result is None:
            return None
        # These operations did not pass through ``Service``.
        sample(self._backend.service.usage.traffic, ops, lambda _: None)([result] * len(ops))
        if not self._spec.writes:
            self._backend.context.access.check_lease()
            if (denial := self._denial_reply()) is not None:
                return denial  # nothing was consumed, so the entries can be withheld
        reply = join_chunks(render_call((result,)))
        return None if reply in NULL_REPLIES else reply

    def _leader_ops(self) -> Mapping[int, ExecuteMany | Query]:
        """Return the operation that each group's leader may execute for the client.

        A cross-group pop has none, because each leader could remove an element.
        """
        attempt = self._attempt()
        service = self._backend.service
        groups = service.topology.slots.groups_of(attempt.keys)
        if self._spec.writes:
            if len(set(groups)) > 1:
                return {}
            pop = attempt.make_op(*self._arguments)
            assert isinstance(pop, ExecuteMany)
            return {groups[0]: pop}
        read = parse_read(self._spec.name, self._arguments)
        streams: dict[int, list[tuple[bytes, bytes]]] = {}
        for group, name, after in zip(groups, read.keys, read.ids, strict=True):
            streams.setdefault(group, []).append((name, after))
        head = self._arguments[: -2 * len(groups)]
        ops = {
            group: attempt.make_op(*head, *chain(*zip(*pairs, strict=True)))
            for group, pairs in streams.items()
        }
        return {group: op for group, op in ops.items() if isinstance(op, Query)}

    async def _on_wakeup(self) -> bytes | None:
        """Retry the command unless it has ended. Return its reply, or None to keep waiting."""
        session = self._session
        attempt = self._attempt()
        if self._closing:
            return self._abandon()
        if self._unblocked:
            return _UNBLOCKED
        self._backend.context.access.check_lease()
        if (denial := self._denial_reply()) is not None:
            return denial
        timed_out = self._backend.now() >= self._expires_at
        null = NULL_ARRAY[session.resp3]
        if timed_out and self._condition.kind == Stream.number:
            return null
        if timed_out:  # the keys have not yet been confirmed to be empty
            found = await attempt.probe([each.key for each in self._awaited()])
            if all(each.status is Status.NOT_FOUND for each in found):
                return null
            if self._closing:
                return self._abandon()
        reply = await attempt.reply()
        return reply if reply not in NULL_REPLIES else null if timed_out else None

    def _abandon(self) -> bytes:
        """Close the connection without a reply, because a null reply would report empty keys."""
        self._session.closing = True
        return b""

    @property
    def _closing(self) -> bool:
        connection = self._session.connection
        return connection is None or connection.disconnected or connection.input_stopped

    def _attempt(self) -> CommandAttempt:
        waiter = (self._backend.service.name, self._waiter.id) if self._waiter else None
        return CommandAttempt(self._session, self._spec, self._arguments, waiter)

    # -- wait conditions

    async def _read_first(self) -> bytes:
        """Make the first attempt of a stream read, and return its reply.

        The IDs ``$`` and ``+`` move while the client waits, so they are resolved just before this
        attempt, for use in later ones.
        """
        read = parse_read(self._spec.name, self._arguments)
        indexes = [i for i, text in enumerate(read.ids) if text in (b"$", b"+")]
        resolved = [*self._arguments]
        if indexes and not self._spec.writes:
            ids = await self._attempt().last_ids([read.keys[i] for i in indexes])
            for index, last in zip(indexes, ids, strict=True):
                resolved[index - len(read.ids)] = last
        reply = await self._attempt().reply()
        self._arguments = resolved
        return reply

    def _awaited(self) -> list[WaitCondition]:
        keys = self._attempt().keys
        kind = self._condition.kind
        if kind != Stream.number:
            moves = self._spec.cross_group == "move"
            return [WaitCondition(key, kind) for key in (keys[:1] if moves else keys)]
        read = parse_read(self._spec.name, self._arguments)
        if self._spec.writes:
            return [WaitCondition(key, kind, group=read.group) for key in keys]
        ids = map(parse_id, read.ids)
        return [WaitCondition(key, kind, pack_id(x)) for key, x in zip(keys, ids, strict=True)]

    # -- suspension

    def _suspend(self, _deadline: float, resume: FinishCallback) -> None:
        self._resume = resume
        woken = self._waiter is not None and self._waiter.paused
        if woken or self._closing or self._unblocked or self._denial_reply() is not None:
            self._interrupt()
        elif self._expires_at < inf:
            self._on_timer()

    def _on_timer(self) -> None:
        """Wake the command at its timeout. Restart the timer if it has fired early."""
        remaining_s = self._expires_at - self._backend.now()
        if remaining_s > 0:
            remaining_s = min(max(remaining_s, 0.001), MAX_TIMER_S)
            self._timer = self._backend.call_later(remaining_s, self._on_timer)
        else:
            self._interrupt()

    def _interrupt(self) -> None:
        if self._waiter is not None:
            self._backend.redis.waits.interrupt(self._waiter)

    def _wake(self) -> None:
        resume, self._resume = self._resume, None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if resume is not None:
            resume(_AWAKE)
