"""The commands of a transaction that run after its commit.

``PUBLISH`` must not take effect before the transaction does. Commands such as ``CONFIG SET`` and
``PUBSUB`` wait for other nodes, so they cannot be a part of the atomic operation. All of them run
in order once the transaction has been applied, and not at all otherwise.
"""

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import add
from typing import Any, Final

from raftcache.cache.ops import Eval, Result
from raftcache.cluster.messages import Publication
from raftcache.compat.redis.commands.rendering import REVOKED_ERROR
from raftcache.compat.redis.scripting.outcomes import Outcome, complete_outcomes
from raftcache.compat.redis.server.commands.pubsub import publish_messages
from raftcache.compat.redis.server.plans import OpsPlan, Plan, Steps
from raftcache.compat.redis.server.replies import RedisError, Rendered, error, integer
from raftcache.compat.redis.server.session import Session

_REVOKED: Final = error(REVOKED_ERROR)


class PublishingPlan(OpsPlan):
    """The plan of a transaction that defers only ``PUBLISH`` commands.

    It is batched with its pipeline. Its messages are published with those of scripts, before the
    replies are sent.
    """

    __slots__ = ("_messages", "_placeholder", "_reply")

    def __init__(self, plan: OpsPlan, messages: list[Publication], placeholder: bytes) -> None:
        self._reply = _ExecReply(plan)
        super().__init__(plan.ops, self._reply.render, plan.confined)
        self._messages = messages
        self._placeholder = placeholder

    def record(self, session: Session, results: Sequence[Result]) -> None:
        """Queue the messages in ``session.script_outcomes`` if the transaction was applied."""
        reply = self._reply
        try:
            parts = reply.plan.reply(results).split(self._placeholder)
        except RedisError:
            return
        if len(parts) > 1:
            reply.parts = parts
            outcome = Outcome(self._messages, replies=reply.counts)
            session.script_outcomes.append((self.ops[0], outcome))


class _ExecReply:
    """The builder of the ``EXEC`` reply for a transaction that publishes Pub/Sub messages."""

    def __init__(self, plan: OpsPlan) -> None:
        self.plan = plan
        self.parts: list[bytes] = []
        """The ``EXEC`` reply, split at the ``PUBLISH`` replies. Empty unless it was applied."""
        self.counts: list[bytes] = []

    def render(self, results: Sequence[Result]) -> Rendered:
        if not self.parts:
            return self.plan.render(results)
        return b"".join(map(add, self.parts[:-1], self.counts)) + self.parts[-1]


class AfterCommit:
    """A transaction's deferred commands, for which ``EXEC`` first holds placeholder replies."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._items: list[Publication | Steps | Eval] = []
        self.placeholder = b""
        """Empty until a command is postponed."""

    def postpone(self, plan: Publication | Steps) -> bytes:
        """Add a command that runs after the commit, and return the placeholder for its reply."""
        self._items.append(plan)
        self.placeholder = self.placeholder or integer(-self._session.random_int())
        return self.placeholder

    def add_script(self, op: Eval) -> None:
        """Record the position of a script, so that its messages are published in order."""
        self._items.append(op)

    def combine(self, plan: Plan) -> Plan:
        """Return the plan of ``EXEC``: ``plan``, followed by the postponed commands."""
        session = self._session
        messages = [each for each in self._items if type(each) is Publication]
        muted = session.reply_off or session.skip_next  # the reply is then never rendered
        if type(plan) is OpsPlan and len(messages) == len(self._items) and not muted:
            return PublishingPlan(plan, messages, self.placeholder)
        return partial(self._run_after, plan)

    async def _run_after(self, plan: Plan) -> bytes:
        return await self.run(await _reply_of(self._session, plan))

    async def run(self, reply: bytes) -> bytes:
        """Run the commands and fill in their replies, unless the transaction was not applied."""
        *before, last = reply.split(self.placeholder)
        session = self._session
        replies = list[bytes]()
        # Other commands could delay the messages until after a revocation.
        committed = {*map(type, self._items)} <= {Publication, Eval}
        for kind, group in groupby(self._items if before else (), type):
            items: list[Any] = [*group]
            if kind is Publication:
                replies += await publish_messages(session, items, committed=committed)
            elif kind is Eval:
                scripts = {*map(id, items)}
                count = sum(id(op) in scripts for op, _ in session.script_outcomes)
                await complete_outcomes(session, count)
            else:
                for steps in items:
                    replies.append(_REVOKED if session.revoked else await _reply_of(session, steps))
        return b"".join(part + each for part, each in zip(before, replies, strict=True)) + last


async def _reply_of(session: Session, plan: Plan) -> bytes:
    try:
        while callable(plan):
            plan = await plan()
        if isinstance(plan, OpsPlan):
            return plan.reply(await session.submit(plan.ops) if plan.ops else ())
    except RedisError as exc:
        return error(str(exc))
    assert isinstance(plan, bytes)
    return plan
