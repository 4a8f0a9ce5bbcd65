"""Schedule file format: JSON Lines, with one ``Fault`` per line."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from jepsen_like.faults.schedule import Fault

_decoder = msgspec.json.Decoder(Fault)


class ScheduleError(Exception):
    """A schedule file is malformed. The message includes the line number."""


def save(faults: Sequence[Fault], path: Path) -> None:
    lines = [msgspec.json.encode(fault).decode() for fault in faults]
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def load(path: Path) -> list[Fault]:
    """Read a schedule, skipping blank lines. Raise ``ScheduleError`` for an invalid line."""
    faults = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if line.strip():
            try:
                faults.append(_decoder.decode(line))
            except msgspec.MsgspecError as error:
                raise ScheduleError(f"{path}, line {number}: {error}") from None
    return faults
