"""Plans, the return values of command handlers. A plan is a reply or the work that produces one."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple, TypeVar

from raftcache.cache.keyspace.ring import Arc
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


class InArcs(NamedTuple):
    """A step that submits the keyless ``op`` to each arc (see ``submit_to_arcs``)."""

    op: Read | Write
    arcs: Sequence[Arc]
    halve: bool = True


class AcrossGroups(NamedTuple):
    """A step that applies ``op`` atomically, although its keys may be in several groups."""

    op: Atomic | Packed
    fall_back: bool = True
    """See ``Service.atomically``."""


class SequencedPlan(NamedTuple):
    """A single cross-group write for the sequencer, which later commands may accompany."""

    plan: OpsPlan


class DeferredPlan(NamedTuple):
    """A step that waits for ``begin``, which takes a deadline and a callback for the results."""

    begin: Callable[[float, FinishCallback], object]


class RestartTimeout:
    """A step that restarts the timeout after slow planning, within ``max_extension_s``."""


Steps = Generator[
    Sequence[Read | Write] | InArcs | AcrossGroups | DeferredPlan | RestartTimeout | float | None,
    Sequence[Result],
    "Plan",
]
"""A multi-step command, which yields steps, receives their results and returns a ``Plan``.

A float is a delay in seconds, and None lets other clients run.
"""


_T = TypeVar("_T")
Waiting = Generator[DeferredPlan | None, Sequence[Result], _T]
"""Steps that only wait, for use with ``yield from``."""


class PendingPlan(NamedTuple):
    """A plan that first needs asynchronous work, such as compiling a script.

    The work must not change any key. Unlike ``Steps``, the result can join a batch or a
    transaction.
    """

    steps: Waiting[Plan]


class ChainedPlan(NamedTuple):
    """A two-stage command, in which ``then`` plans the second stage from the first reply."""

    plan: Plan
    then: Callable[[bytes], Plan]


Plan = bytes | OpsPlan | SequencedPlan | Steps | PendingPlan | ChainedPlan | Publication
"""The result of a command handler.

``Steps`` and ``ChainedPlan`` run alone on their connection. A ``Publication`` is batched only with
other messages.
"""
