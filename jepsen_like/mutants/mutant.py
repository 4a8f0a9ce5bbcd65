"""Mutants, which are bugs in raftcache expressed as patches.

A patch consists of three header lines followed by a unified diff::

    Harm: an acknowledged write is lost when the power fails
    Breaks: linearizability
    Test: tests/raft/log

    --- raftcache/raft/log/log.py
    @@
             self._entries.append((command, idx, term))
    -        self.bytes += len(command)
    +        self.bytes = len(command)

Hunks have no line numbers, so they tolerate code movement. The text that a hunk replaces must occur
exactly once in its file.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

PATCHES: Final = Path(__file__).parent / "patches"
DEFAULT_TEST: Final = "sim"
_HEADER: Final = re.compile(r"Harm: .+\nBreaks: .+\n(?:Test: (.+)\n)?\n")


class PatchError(ValueError):
    """A patch is missing, is malformed or does not apply."""


@dataclass(frozen=True, slots=True)
class Hunk:
    """A replacement of ``before`` with ``after`` in the file ``path``."""

    path: str
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Mutant:
    """A bug that can be injected into a copy of raftcache."""

    name: str
    hunks: tuple[Hunk, ...]
    test: str = DEFAULT_TEST
    """The test that must fail: arguments for pytest, or ``sim`` and its options."""
    subject: str = ""
    """Name of the directory that contains the patch."""

    @property
    def paths(self) -> list[str]:
        return sorted({hunk.path for hunk in self.hunks})

    def apply(self, root: Path) -> None:
        """Apply the patch to the source tree at ``root``, or raise ``PatchError``."""
        for path in self.paths:
            file = root / path
            source = file.read_text(encoding="utf-8") if file.exists() else ""
            file.write_text(self.patched(path, source), encoding="utf-8")

    def patched(self, path: str, source: str) -> str:
        """Return the patched ``source``. Raise ``PatchError`` unless each hunk matches once."""
        for hunk in (hunk for hunk in self.hunks if hunk.path == path):
            if (found := source.count(hunk.before)) != 1:
                raise PatchError(f"{self.name}: a hunk matches {path} {found} times, expected once")
            source = source.replace(hunk.before, hunk.after)
        return source


def load_mutants() -> dict[str, Mutant]:
    """Load all mutants, by name. Raise ``PatchError`` for a malformed or duplicate patch."""
    if not PATCHES.is_dir():
        raise PatchError("the mutant patches are not installed; run this command in a checkout")
    mutants: dict[str, Mutant] = {}
    for file in sorted(PATCHES.rglob("*.patch")):
        if file.stem in mutants:
            raise PatchError(f"two patches are named {file.name}")
        mutants[file.stem] = read_patch(file)
    return mutants


def read_patch(file: Path) -> Mutant:
    """Parse a patch file, or raise ``PatchError``."""
    text = file.read_text(encoding="utf-8")
    header = _HEADER.match(text)
    if header is None:
        raise PatchError(
            f"{file.name} must start with the lines Harm, Breaks and Test, and an empty line"
        )
    hunks = tuple(parse_hunks(text[header.end() :]))
    return Mutant(file.stem, hunks, header[1] or DEFAULT_TEST, file.parent.name)


def parse_hunks(diff: str) -> list[Hunk]:
    hunks = []
    for part in re.split(r"^--- ", diff, flags=re.MULTILINE)[1:]:
        path, *changes = re.split(r"^@@.*\n", part, flags=re.MULTILINE)
        for change in changes:
            lines = change.splitlines(keepends=True)  # editors may strip blank context lines
            before = "".join(line[1:] or "\n" for line in lines if line[0] != "+")
            after = "".join(line[1:] or "\n" for line in lines if line[0] != "-")
            hunks.append(Hunk(path.split()[0], before, after))
    return hunks
