"""Guards: protections of the code against known defects, which can be switched off here.

The code under test has no switches. ``without`` replaces a method by what PySyncObj, or plain Raft,
does instead. For each guard, ``tests/guards`` has a scenario that needs it, and runs it twice: with
the guard the promise holds, and without it the harm shows. ``sim --without NAME`` lets random runs
look for the harm. Enter ``without`` before a cluster is created, since groups bind their handlers
then.

- ``catalogue``: the defects of PySyncObj, the guarantees of raftcache, and defects that cannot
  occur.
- ``replication``: guards of appends, acknowledgements, durability and snapshots.
- ``elections``: guards of votes, campaigns, and restarts without a disk.
- ``members``: guards of changes of a group's voters.
- ``service``: guards of reads, leases, the outcomes of proposals, and eviction.
- ``disk``: guards of the log on disk.
- ``peers``: guards of connections between nodes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from jepsen_like.guards import disk, elections, members, peers, replication, service
from jepsen_like.guards.catalogue import CONSTRUCTIONS, DEFECTS, GUARANTEES, Construction, Guard

__all__ = [
    "CONSTRUCTIONS",
    "DEFECTS",
    "GUARANTEES",
    "GUARDS",
    "Construction",
    "Guard",
    "UnknownGuardError",
    "chosen",
    "table",
    "without",
]

GUARDS: Final = {
    guard.name: guard
    for module in (replication, elections, members, service, disk, peers)
    for guard in module.GUARDS
}


class UnknownGuardError(ValueError):
    """No guard has that name; the message lists all."""


def chosen(*names: str) -> list[Guard]:
    """The guards with these names. Raises ``UnknownGuardError``."""
    unknown = [name for name in names if name not in GUARDS]
    if unknown:
        raise UnknownGuardError(f"unknown guards {unknown}; known: {', '.join(GUARDS)}")
    return [GUARDS[name] for name in names]


@contextlib.contextmanager
def without(*names: str) -> Iterator[None]:
    """Switch these guards off as long as this context lasts. Raises ``UnknownGuardError``."""
    patches = [patch for guard in chosen(*names) for patch in guard.patches]
    before: list[Any] = [vars(owner)[name] for owner, name, _ in patches]
    try:
        for owner, name, replacement in patches:
            setattr(owner, name, replacement)
        yield
    finally:
        for (owner, name, _), original in reversed(list(zip(patches, before, strict=True))):
            setattr(owner, name, original)


def table() -> str:
    """A line for each guard: its name, the numbers of the guarantees that it serves, the harm
    without it, and the defects of PySyncObj that cause this harm. Then the defects that cannot
    occur."""
    lines = []
    for guard in GUARDS.values():
        guarantees = " ".join(f"G{number}" for number in guard.guarantees)
        lines.append(f"{guard.name:<20} {guarantees:<6} {guard.harm}{_in_brackets(guard.defects)}")
    lines.append("")
    lines.append("Not guarded, since it cannot occur:")
    for construction in CONSTRUCTIONS:
        defects = _in_brackets(construction.defects)
        lines.append(f"{construction.name:<22} {construction.why}{defects}")
    return "\n".join(lines)


def _in_brackets(names: tuple[str, ...]) -> str:
    return f" ({', '.join(names)})" if names else ""
