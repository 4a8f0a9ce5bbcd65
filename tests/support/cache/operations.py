"""Application of operations directly to a state machine."""

from typing import Any

from raftcache.cache import Machine
from raftcache.cache.ops import LogCommand, Result
from tests.support.cache.overlay import apply


def apply_ops(machine: Machine, *ops: Any, now_ms: int = 0) -> list[Result]:
    return apply(machine, LogCommand(now_ms, (), ops))
