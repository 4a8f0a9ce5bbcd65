"""Plans, the return values of command handlers. A plan is a reply or the work that produces one."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple, TypeVar

from raftcache.cache.ops import Atomic, Packed, Read, Result, Write
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Publication
from raftcache.compat.redis.commands.plans import OpsPlan as OpsPlan
from raftcache.compat.redis.commands.plans import Render as Render
from raftcache.server.acl import User

ANONYMOUS_USER: Final = User(b"default")
"""A user without any permissions, for clients that have not authenticated."""

CHUNK_KEYS: Final = 512
"""Number of keys that a large command processes before it yields to other clients."""


class InGroups(NamedTuple):
    """A request to submit ``op``, which has no key, to each of ``groups``.

    A multi-step command (see ``Steps``) yields this request, and receives one result per group.
    """

    op: Read | Write
    groups: Sequence[int]


class AcrossGroups(NamedTuple):
    """A request to apply ``op`` atomically, although its keys may be in several groups.

    A multi-step command (see ``Steps``) yields this request.
    """

    op: Atomic | Packed


class SequencedPlan(NamedTuple):
    """A command whose only operation writes to keys of several groups.

    The operation must go to the sequencer (``Service.sequence``). Later commands of the pipeline
    can go with it.
    """

    plan: OpsPlan


class DeferredPlan(NamedTuple):
    """A request to suspend a multi-step command until asynchronous work completes.

    The command's generator (see ``Steps``) yields this request. ``begin`` starts the work. It
    receives a deadline, and a callback that resumes the command with the results.
    """

    begin: Callable[[float, FinishCallback], object]


class RestartTimeout:
    """A request to restart the timeout of a large command, which can take seconds to translate into
    operations.

    A multi-step command (see ``Steps``) yields this request. It has no effect once the command has
    run for ``max_command_time``.
    """


Steps = Generator[
    Sequence[Read | Write] | InGroups | AcrossGroups | DeferredPlan | RestartTimeout | float | None,
    Sequence[Result],
    "Plan",
]
"""A generator that implements a multi-step command.

The generator yields operations and receives their results. It may also yield a delay in seconds, or
None to let other clients run. It returns the reply, or a ``Plan`` that describes the remaining
work.
"""


_T = TypeVar("_T")
Waiting = Generator[DeferredPlan | None, Sequence[Result], _T]
"""A generator that yields asynchronous work to wait for, or None to let other clients run.

A multi-step command (``Steps``) can delegate to it with ``yield from``.
"""


class PendingPlan(NamedTuple):
    """A command that can be translated into operations only after some asynchronous work, such as
    compiling a script.

    The work must not change any key. Unlike with ``Steps``, the plan that ``steps`` returns can be
    batched with the following commands, or be a part of a transaction.
    """

    steps: Waiting[Plan]


class ChainedPlan(NamedTuple):
    """A command that runs in two stages.

    ``plan`` is the first stage. Its reply is passed to ``then``, which returns the plan of the
    second stage.
    """

    plan: Plan
    then: Callable[[bytes], Plan]


Plan = bytes | OpsPlan | SequencedPlan | Steps | PendingPlan | ChainedPlan | Publication
"""The result of a command handler: an encoded reply, or a description of the work that produces
one.

``Steps`` and ``ChainedPlan`` run exclusively: no other command of the connection is in progress at
the same time. A ``Publication`` is a Pub/Sub message, and is batched only with other messages.
"""
