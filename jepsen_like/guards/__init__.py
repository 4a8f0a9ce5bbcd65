"""Guards: safety mechanisms in raftcache that can be disabled to show that they are necessary.

Production code has no switches. ``without`` monkeypatches a method with the behavior of PySyncObj
or basic Raft, or injects a mutant. For each guard, ``tests/guards`` has a scenario that runs twice:
the guarantee holds with the guard and is violated without it. ``sim --without NAME`` searches for
the violation in randomized runs. Enter ``without`` before creating a cluster, because groups bind
their handlers at construction.

- ``catalog``: PySyncObj's defects, raftcache's guarantees, and the defects avoided by design.
- ``replication``: guards for appends, acknowledgments, durability and snapshots.
- ``elections``: guards for votes, campaigns and diskless restarts.
- ``members``: guards for membership changes.
- ``service``: guards for reads, leases, proposal outcomes and eviction.
- ``disk``: guards for the WAL and the data directory.
- ``peers``: guards for peer connections.
"""

import contextlib
from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from jepsen_like.guards import disk, elections, members, peers, replication, service
from jepsen_like.guards.catalog import (
    AVOIDED_DEFECTS,
    DEFECTS,
    GUARANTEES,
    AvoidedDefect,
    Guard,
    Patch,
)
from jepsen_like.mutants.in_process import mutated_methods
from jepsen_like.mutants.mutant import load_mutants

__all__ = [
    "AVOIDED_DEFECTS",
    "DEFECTS",
    "GUARANTEES",
    "GUARDS",
    "AvoidedDefect",
    "Guard",
    "UnknownGuardError",
    "format_table",
    "get_guards",
    "patches_of",
    "without",
]

GUARDS: Final = {
    guard.name: guard
    for module in (replication, elections, members, service, disk, peers)
    for guard in module.GUARDS
}


class UnknownGuardError(ValueError):
    """A guard name is unknown. The message lists the valid names."""


def get_guards(*names: str) -> list[Guard]:
    unknown = [name for name in names if name not in GUARDS]
    if unknown:
        raise UnknownGuardError(f"unknown guards {unknown}; available guards: {', '.join(GUARDS)}")
    return [GUARDS[name] for name in names]


@cache
def patches_of(name: str) -> tuple[Patch, ...]:
    """Return the monkeypatches that disable the guard ``name``."""
    (guard,) = get_guards(name)
    if not guard.mutant:
        return guard.patches
    methods = mutated_methods(load_mutants()[guard.mutant])
    return tuple((method, "__code__", code) for method, code in methods)


@contextlib.contextmanager
def without(*names: str) -> Iterator[None]:
    """Disable the named guards within the context, or raise ``UnknownGuardError``."""
    patches = [patch for guard in get_guards(*names) for patch in patches_of(guard.name)]
    originals: list[Any] = [
        vars(owner).get(name) or getattr(owner, name) for owner, name, _ in patches
    ]
    try:
        for owner, name, replacement in patches:
            setattr(owner, name, replacement)
        yield
    finally:
        for (owner, name, _), original in reversed(list(zip(patches, originals, strict=True))):
            setattr(owner, name, original)


def format_table() -> str:
    """Format a table of all guards, followed by the defects that are avoided by design."""
    lines = []
    for guard in GUARDS.values():
        guarantees = " ".join(f"G{number}" for number in guard.guarantees)
        lines.append(
            f"{guard.name:<22} {guarantees:<6} {guard.failure}{_parenthesize(guard.defects)}"
        )
    lines.append("")
    lines.append("Avoided by design (no guard needed):")
    for avoided in AVOIDED_DEFECTS:
        defects = _parenthesize(avoided.defects)
        lines.append(f"{avoided.name:<22} {avoided.reason}{defects}")
    return "\n".join(lines)


def _parenthesize(names: tuple[str, ...]) -> str:
    return f" ({', '.join(names)})" if names else ""
