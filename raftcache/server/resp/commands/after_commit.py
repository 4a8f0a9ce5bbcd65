"""The commands of a transaction that run after its commit.

``PUBLISH`` must not take effect before the transaction does. Commands such as ``CONFIG SET`` and
``PUBSUB`` wait for other nodes, so they cannot be a part of the atomic operation. All of them run
in order once the transaction has been applied, and not at all otherwise.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import groupby
from typing import Any

from raftcache.cache.ops import Eval, Result
from raftcache.cluster.messages import Publication
from raftcache.server.resp.commands.pubsub import publish_messages
from raftcache.server.resp.plans import Steps
from raftcache.server.resp.replies import DelayedError, RedisError, error, integer
from raftcache.server.resp.scripting.outcomes import complete_outcomes
from raftcache.server.resp.session import Session


class AfterCommit:
    """The postponed commands of one transaction.

    Their replies are unknown until they have run, so the ``EXEC`` reply first holds a placeholder
    for each.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._items: list[Publication | Steps | Eval] = []
        self.placeholder = b""
        """The reply that stands for a postponed command, or empty if there is no such command."""

    def postpone(self, plan: Publication | Steps) -> bytes:
        """Add a command, and return the placeholder for its reply."""
        self._items.append(plan)
        self.placeholder = self.placeholder or integer(-self._session.random_int())
        return self.placeholder

    def add_script(self, op: Eval) -> None:
        """Record the position of a script, so that its messages are published in order."""
        self._items.append(op)

    def run(self, reply: bytes) -> Steps:
        """Run the commands, and return the ``EXEC`` reply with their replies filled in.

        If the transaction was not applied, ``reply`` has no placeholders and nothing runs.
        """
        *before, last = reply.split(self.placeholder)
        session, replies = self._session, list[bytes]()
        for kind, group in groupby(self._items if before else (), type):
            items: list[Any] = [*group]
            if kind is Publication:
                replies += yield from publish_messages(session, items)
            elif kind is Eval:
                scripts = {*map(id, items)}
                count = sum(id(op) in scripts for op, _ in session.script_outcomes)
                yield from complete_outcomes(session, count)
            else:
                for steps in items:
                    replies.append((yield from _reply_of(steps)))
        return b"".join(part + each for part, each in zip(before, replies, strict=True)) + last


def _reply_of(steps: Steps) -> Generator[Any, Sequence[Result], bytes]:
    try:
        reply: Any = yield from steps
        while not isinstance(reply, bytes):
            reply = yield from reply
    except RedisError as exc:
        reply = error(str(exc))
        if isinstance(exc, DelayedError):
            yield exc.wait_s
    assert isinstance(reply, bytes)
    return reply
