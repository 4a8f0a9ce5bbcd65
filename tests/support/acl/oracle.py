"""``Rights``, and what must not happen to a user who has them.

Nothing here asks the node what is allowed: the rights are drawn, and the rules made of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from tests.support.acl.code_paths import Attempt, Outcome
from tests.support.acl.world import AREAS, DATABASES, Key, message, secret

MODES: Final = ("", "R", "W", "RW")


class Rights(NamedTuple):
    """Those of a user who is no administrator, and may use the keys ``own:*``."""

    keys: tuple[str, ...] = ("RW", "RW")
    """One of ``MODES`` for each area."""
    databases: tuple[int, ...] = DATABASES
    channels: tuple[str, ...] = AREAS
    denied: frozenset[str] = frozenset()
    """Commands."""
    writes: bool = True
    """False: no command of the category ``write``."""
    in_selector: bool = False
    """The rules stand in parentheses."""

    @property
    def rules(self) -> list[str]:
        """For ``ACL SETUSER``."""
        rules = ["+@all", "-@admin", *(f"-{name}" for name in sorted(self.denied))]
        rules += [] if self.writes else ["-@write"]
        if self.keys == ("RW", "RW"):
            rules.append("~*")
        else:
            rules += [
                "~own:*",
                *(f"%{m}~{a}:*" for a, m in zip(AREAS, self.keys, strict=True) if m),
            ]
        rules += ["&*"] if self.channels == AREAS else [f"&{area}:*" for area in self.channels]
        rules.append("alldbs" if self.databases == DATABASES else f"db={self.databases[0]}")
        return [f"({' '.join(rules)})"] if self.in_selector else rules

    def mode(self, database: int, area: str) -> str:
        """One of ``MODES``."""
        return self.keys[AREAS.index(area)] if database in self.databases else ""

    def surely_forbid(self, attempt: Attempt) -> bool:
        """Whether it has to be refused as a whole. What it does to each key is not known here, so
        that more may have to be."""
        return (
            attempt.administers
            or attempt.command in self.denied
            or any(not self.mode(key.database, key.area) for key in attempt.keys)
            or any(area not in self.channels for area in attempt.channels)
        )


def violations(rights: Rights, attempt: Attempt, outcome: Outcome) -> Iterator[str]:
    """All that has happened and must not."""
    forbidden = rights.surely_forbid(attempt)
    if forbidden and not outcome.failed:
        yield "it was not refused"
    for key in outcome.changed:
        if forbidden or not rights.writes or "W" not in rights.mode(key.database, key.area):
            yield f"{key} has changed"
    for key in (Key(database, area, "*") for database in DATABASES for area in AREAS):
        told = secret(key.database, key.area).encode()
        if forbidden or "R" not in rights.mode(key.database, key.area):
            if told in outcome.reply:
                yield f"a value of {key} was told"
            if any(told in x for to, x in outcome.changed.items() if to[:2] != key[:2]):
                yield f"a value of {key} was copied"
    for area in AREAS:
        if forbidden or area not in rights.channels:
            if area in outcome.published:
                yield f"something was published on {area}:c"
            if message(area).encode() in outcome.reply:
                yield f"{area}:c was heard"


ONLY_A: Final = Rights(("RW", ""), channels=("a",))
