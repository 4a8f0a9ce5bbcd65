"""Schedules for runs that need particular faults."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path


def write_schedule(path: Path, faults: Sequence[tuple[str, float, float]]) -> list[str]:
    """Write faults, each as (family, start, seconds), to a file. Returns the arguments for
    ``run``."""
    lines = [
        {"start": start, "seconds": seconds, "family": family, "seed": place}
        for place, (family, start, seconds) in enumerate(faults)
    ]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return ["--schedule", str(path)]
