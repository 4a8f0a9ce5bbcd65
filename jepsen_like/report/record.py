"""Record files, which accumulate the results of long test campaigns.

A record has one JSON object per line and is only appended to. A command that is killed therefore
loses only its unfinished work, and several commands can share a file.
"""

import argparse
import contextlib
import json
import subprocess
import zlib
from collections.abc import Iterable, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]


def add_record_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record",
        type=Path,
        metavar="FILE",
        help="append each result to this file, and reuse the results that it already has for the"
        " current commit and options",
    )
    parser.add_argument(
        "--summary", action="store_true", help="print the --record file as Markdown, and exit"
    )


def current_commit() -> str:
    """Return the short commit ID, plus a checksum of any changes to the two packages.

    Raises:
        OSError: The code is not in a Git checkout, or Git is not installed.
    """

    def git(*args: str) -> bytes:
        result = subprocess.run(["git", *args], cwd=ROOT, capture_output=True)
        if result.returncode:
            raise OSError(f"cannot determine the commit: {result.stderr.decode().strip()}")
        return result.stdout

    commit = git("rev-parse", "--short=12", "HEAD").decode().strip()
    changes = git("diff", "HEAD", "--", "raftcache", "jepsen_like")
    return f"{commit}+{zlib.crc32(changes):08x}" if changes else commit


class Record:
    """A record file, opened for appending. ``flags`` are the options that affect the results."""

    def __init__(self, path: Path, flags: str) -> None:
        self._path = path
        self._context = {"commit": current_commit(), "flags": flags}
        with path.open("a", encoding="utf-8") as file:
            if path.read_bytes()[-1:] not in (b"", b"\n"):
                file.write("\n")  # the previous command was killed during a write
        self.results = [x for x in load(path) if self._context.items() <= x.items()]
        """The results that were already recorded for this commit and these flags."""

    def append(self, **result: Any) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(self._context | result) + "\n")


def load(path: Path) -> list[dict[str, Any]]:
    """Return the results in a record file, oldest first. Incomplete lines are skipped."""
    results = []
    for line in path.read_bytes().splitlines():
        with contextlib.suppress(ValueError):
            results.append(json.loads(line))
    return [result for result in results if isinstance(result, dict)]


def format_ranges(numbers: Iterable[int]) -> str:
    """Format a set of integers as ranges, such as ``1 to 3, 7``."""
    runs = groupby(enumerate(sorted({*numbers})), key=lambda pair: pair[1] - pair[0])
    ranges = ([number for _, number in run] for _, run in runs)
    return ", ".join(f"{run[0]} to {run[-1]}" if run[1:] else str(run[0]) for run in ranges)


def markdown_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = (header, ["---"] * len(header), *rows)
    cells = ([str(cell).replace("|", "\\|") for cell in line] for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)
