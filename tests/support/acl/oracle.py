"""An independent model of permissions and of the effects that they forbid.

The model never queries the node. Tests generate the permissions and derive the ACL rules from them.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from tests.support.acl.code_paths import Attempt, Outcome
from tests.support.acl.world import AREAS, DATABASES, Key, message, secret

MODES: Final = ("", "R", "W", "RW")


class ModelPermissions(NamedTuple):
    """The permissions of a non-administrative user, who may always use the keys ``own:*``."""

    keys: tuple[str, ...] = ("RW", "RW")
    """One of ``MODES`` for each area."""
    databases: tuple[int, ...] = DATABASES
    channels: tuple[str, ...] = AREAS
    denied: frozenset[str] = frozenset()
    """Commands that the user may not run."""
    writes: bool = True
    """Whether commands in the ``write`` category are allowed."""
    in_selector: bool = False
    """Whether the rules are placed in a parenthesized selector."""

    @property
    def rules(self) -> list[str]:
        """The equivalent rules for ``ACL SETUSER``."""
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
        """Return the user's access mode (one of ``MODES``) for an area of a database."""
        return self.keys[AREAS.index(area)] if database in self.databases else ""

    def must_deny(self, attempt: Attempt) -> bool:
        """Return whether the whole attempt must be denied.

        The model does not know how each key is accessed, so other attempts may also have to be
        denied.
        """
        return (
            attempt.is_admin
            or attempt.command in self.denied
            or any(not self.mode(key.database, key.area) for key in attempt.keys)
            or any(area not in self.channels for area in attempt.channels)
        )


def violations(permissions: ModelPermissions, attempt: Attempt, outcome: Outcome) -> Iterator[str]:
    """Yield a description of each forbidden effect in ``outcome``."""
    forbidden = permissions.must_deny(attempt)
    if forbidden and not outcome.failed:
        yield "the attempt was not denied"
    for key in outcome.changed:
        if (
            forbidden
            or not permissions.writes
            or "W" not in permissions.mode(key.database, key.area)
        ):
            yield f"{key} was modified"
    for key in (Key(database, area, "*") for database in DATABASES for area in AREAS):
        marker = secret(key.database, key.area).encode()
        if forbidden or "R" not in permissions.mode(key.database, key.area):
            if marker in outcome.reply:
                yield f"a value of {key} was disclosed"
            if any(
                marker in x
                for changed_key, x in outcome.changed.items()
                if changed_key[:2] != key[:2]
            ):
                yield f"a value of {key} was copied"
    for area in AREAS:
        if forbidden or area not in permissions.channels:
            if area in outcome.published:
                yield f"a message was published on {area}:c"
            if message(area).encode() in outcome.reply:
                yield f"a message on {area}:c was received"


ONLY_A: Final = ModelPermissions(("RW", ""), channels=("a",))
