"""Writes the recordings of the current cluster version. It never overwrites a file."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.formats import definitions, directory, fuzzed, limits, logs, replies
from tests.formats.recordings import directory_of, to_json

FILES: Final[dict[str, Callable[[], bytes]]] = {
    "types.json": lambda: to_json(definitions.types()),
    "constants.json": lambda: to_json(definitions.constants()),
    "functions.json": lambda: to_json(definitions.functions()),
    "fuzzed.xz": lambda: logs.encode(fuzzed.operations()),
    "limits.xz": lambda: logs.encode(limits.logs()),
    "commands.xz": lambda: logs.encode(fuzzed.commands()),
    "replies.json": lambda: to_json(replies.record()),
    "directory.zip": directory.record,
}


def main(target: Path) -> None:
    missing = [name for name in FILES if not (target / name).exists()]
    if not missing:
        sys.exit(
            f"{target} is already recorded, and nothing was written. An incompatible change needs a"
            " new cluster version (see docs/development/formats.md)."
        )
    target.mkdir(parents=True, exist_ok=True)
    for name in missing:
        print(f"{target / name}: {(target / name).write_bytes(FILES[name]()):,} bytes")


if __name__ == "__main__":
    main(directory_of(CLUSTER_VERSION))
