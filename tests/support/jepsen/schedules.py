"""Fault schedule files for tests that need specific faults."""

import json
from collections.abc import Sequence
from pathlib import Path


def write_schedule(path: Path, faults: Sequence[tuple[str, float, float]]) -> list[str]:
    """Write (family, start, seconds) faults to ``path`` and return the arguments for ``run``."""
    lines = [
        {"start": start, "seconds": seconds, "family": family, "seed": index}
        for index, (family, start, seconds) in enumerate(faults)
    ]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return ["--schedule", str(path)]
