"""``Mutant``: a mistake in raftcache, as a patch.

A patch begins with two lines. Then follows a unified diff::

    Harm: an acknowledged write is lost when the power fails
    Breaks: linearizability

    --- raftcache/raft/log.py
    @@
             self._entries.append((command, idx, term))
    -        self.bytes += len(command)
    +        self.bytes = len(command)

A patch does not say where to look for it: tomorrow's mistake will not either. One that the
simulator is known not to find in time has a third line, ``Survives:`` and the reason. Hunks have no
line numbers, since code moves: what a hunk replaces has to occur exactly once in the file."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

PATCHES: Final = Path(__file__).parent / "patches"
_HEAD: Final = re.compile(r"Harm: (.+)\nBreaks: (.+)\n(?:Survives: (.+)\n)?\n")


class PatchError(Exception):
    """A patch is malformed, or does not fit the code."""


@dataclass(frozen=True, slots=True)
class Hunk:
    """A replacement of ``before`` by ``after`` in the file ``path``."""

    path: str
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Mutant:
    """A mistake in raftcache."""

    name: str
    harm: str
    """The effect that users would see, in one sentence."""
    breaks: str
    """The promise that does not hold any more."""
    hunks: tuple[Hunk, ...]
    survives: str = ""
    """Why the simulator may miss it; empty: it must not."""

    @property
    def paths(self) -> list[str]:
        """The files that it changes."""
        return sorted({hunk.path for hunk in self.hunks})

    def plant(self, root: Path) -> None:
        """Make the mistake in the copy of the sources at ``root``. Raises ``PatchError``."""
        for hunk in self.hunks:
            file = root / hunk.path
            source = file.read_text(encoding="utf-8") if file.exists() else ""
            if (found := source.count(hunk.before)) != 1:
                raise PatchError(f"{self.name}: in {hunk.path}, {found} places fit a hunk")
            file.write_text(source.replace(hunk.before, hunk.after), encoding="utf-8")


def mutants() -> dict[str, Mutant]:
    """All mutants by name. Raises ``PatchError``."""
    return {file.stem: _read(file) for file in sorted(PATCHES.glob("*.patch"))}


def _read(file: Path) -> Mutant:
    text = file.read_text(encoding="utf-8")
    head = _HEAD.match(text)
    if head is None:
        raise PatchError(f"{file.name} has to begin with Harm, Breaks and an empty line")
    harm, breaks, survives = head.groups("")
    hunks = tuple(_hunks(text[head.end() :]))
    return Mutant(file.stem, harm, breaks, hunks, survives)


def _hunks(diff: str) -> list[Hunk]:
    hunks = []
    for part in re.split(r"^--- ", diff, flags=re.MULTILINE)[1:]:
        path, *changes = re.split(r"^@@.*\n", part, flags=re.MULTILINE)
        for change in changes:
            lines = change.splitlines(keepends=True)  # an editor may have cut blank ones short
            before = "".join(line[1:] or "\n" for line in lines if line[0] != "+")
            after = "".join(line[1:] or "\n" for line in lines if line[0] != "-")
            hunks.append(Hunk(path.split()[0], before, after))
    return hunks
