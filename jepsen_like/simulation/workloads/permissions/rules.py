"""Random ACL rules, and a model of what they permit that shares no code with the server."""

import hashlib
import re
from collections.abc import Sequence
from random import Random
from typing import Final, NamedTuple

USER: Final = "restricted"
PREFIX: Final = "permitted:"
AREAS: Final = tuple(f"{PREFIX}{letter}:" for letter in "abcd")
"""The prefixes of the keys and channels. The rules treat each prefix differently."""
NAME: Final = re.compile(rf"{PREFIX}[a-d]:\w+")
KEYSPACE_PATTERN: Final = f"__keyspace@0__:{PREFIX}*"
EXACT: Final = "t"
"""The only key of an area that an exact pattern grants."""


class Need(NamedTuple):
    """The permissions that one command needs. A single selector must grant all of them."""

    command: str = ""
    keys: Sequence[tuple[str, str]] = ()
    """Pairs of an access mode and a key. The mode is ``R``, ``W``, ``RW``, or empty for any."""
    databases: Sequence[int] = ()
    channel: str = ""
    password: str = ""
    """The password of an authentication request, or an empty string for any other request."""


class ModelSelector(NamedTuple):
    """One ACL selector."""

    denied: Sequence[str]
    modes: dict[str, str]
    """The access modes of the key prefixes that have a pattern."""
    channels: Sequence[str]
    databases: Sequence[int]
    wildcard: str
    """The wildcard with which each key pattern ends. The C fast path supports only ``*``."""
    exact: str
    """The area whose pattern ends with ``EXACT`` instead."""

    @classmethod
    def random(cls, rng: Random, commands: Sequence[str]) -> ModelSelector:
        """Return a selector that denies some of ``commands``."""
        modes = rng.sample(("RW", "RW", "RW", "R", "W", ""), len(AREAS))
        return cls(
            [name for name in commands if rng.random() < 0.15],
            {area: mode for area, mode in zip(AREAS, modes, strict=True) if mode},
            rng.sample(AREAS, 2),
            rng.choice(((0, 1), (0, 1), (0,), (0,), (1,))),
            rng.choice(("*", "*", "?*")),
            rng.choice(AREAS),
        )

    def narrowed(self, rng: Random) -> ModelSelector:
        """Return a selector that grants slightly less, which a comparison could overlook."""
        modes = {area: rng.choice(mode) for area, mode in self.modes.items()}
        others = self._replace(denied=[*self.denied, "set"]), self._replace(databases=(1,))
        return self._replace(modes=modes) if rng.random() < 0.6 else rng.choice(others)

    def encode(self) -> list[str]:
        return [
            *("+@all", "-@admin", *(f"-{name}" for name in self.denied)),
            *(
                f"%{mode}~{area}{EXACT if area == self.exact else self.wildcard}"
                for area, mode in self.modes.items()
            ),
            *(f"&{area}*" for area in self.channels),
            f"&{KEYSPACE_PATTERN}",
            f"db={','.join(map(str, self.databases))}",
        ]

    def grants(self, need: Need) -> bool:
        modes = [(mode, self.modes.get(key[: len(AREAS[0])])) for mode, key in need.keys]
        return (
            need.command not in self.denied
            and all(granted is not None and mode in granted for mode, granted in modes)
            and all(x == self.exact + EXACT for _, x in need.keys if x.startswith(self.exact))
            and all(database in self.databases for database in need.databases)
            and (not need.channel or need.channel.startswith((*self.channels,)))
        )


class Rules(NamedTuple):
    """One version of the test user's rules. The default instance is a user that does not exist."""

    number: int = 0
    enabled: bool = False
    password: str = ""
    selectors: Sequence[ModelSelector] = ()

    def command(self) -> tuple[str, ...]:
        """Return the ``ACL`` command that gives the user these rules, or deletes the user."""
        if not self.number:
            return "ACL", "DELUSER", USER
        root, *others = (selector.encode() for selector in self.selectors)
        return (
            *("ACL", "SETUSER", USER, "reset", "on" if self.enabled else "off"),
            "#" + hashlib.sha256(self.password.encode()).hexdigest(),
            f"#{self.number:064}",  # identifies the rules without changing any permission
            *root,
            *(f"({' '.join(rules)})" for rules in others),
        )

    def grants(self, need: Need) -> bool:
        if need.password:
            return self.enabled and need.password == self.password
        return any(selector.grants(need) for selector in self.selectors)
