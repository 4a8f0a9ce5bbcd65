"""Plans, the return values of command handlers. A plan is a reply or the work that produces one."""

from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any, Final, NamedTuple

from raftcache.cluster.messages import Publication
from raftcache.compat.redis.commands.plans import OpsPlan as OpsPlan
from raftcache.compat.redis.commands.plans import Render as Render
from raftcache.server.acl import User

ANONYMOUS_USER: Final = User(b"default")
"""A user without any permissions, for clients that have not authenticated."""

CHUNK_KEYS: Final = 512
"""Number of keys that a large command processes before it yields to other clients."""


class SequencedPlan(NamedTuple):
    """A single cross-group write for the sequencer, which later commands may accompany."""

    plan: OpsPlan


Steps = Callable[[], Coroutine[Any, None, "Plan"]]
"""A multi-step command: a coroutine function that awaits the steps that ``Session`` provides.

It is a function and not yet a coroutine, because a plan may be discarded, for example when its
transaction fails. It runs without a task (see ``runtime.coroutines``).
"""


class PendingPlan(NamedTuple):
    """A plan that first needs asynchronous work, such as compiling a script.

    The work must not submit operations. Unlike ``Steps``, the result can join a batch or a
    transaction.
    """

    steps: Steps


Plan = bytes | OpsPlan | SequencedPlan | Steps | PendingPlan | Publication
"""The result of a command handler.

``Steps`` run alone on their connection. A ``Publication`` is batched only with other messages.
"""


def multi_step[**P](function: Callable[P, Coroutine[Any, None, Plan]]) -> Callable[P, Steps]:
    """Turn a coroutine function into a command handler, which returns it as ``Steps``."""

    @wraps(function)
    def handler(*args: P.args, **kwargs: P.kwargs) -> Steps:
        return partial(function, *args, **kwargs)

    return handler
