"""A record of the log entry that a replica is applying, which survives a process crash.

With a data directory, the record is part of a memory-mapped file that is never synced. Updates lost
in a power failure can only delay a diagnosis or cause an unnecessary repair.
"""

from typing import Final

APPLYING, CRASH_INDEX, CRASHES, DIVERGED = range(4)
RECORD_BYTES: Final = 32


class ApplyRecord:
    """Four 64-bit counters.

    - ``APPLYING``: the index of the entry being applied, or 0.
    - ``CRASH_INDEX``: the index of the entry at which the process last crashed.
    - ``CRASHES``: the number of consecutive crashes at that entry.
    - ``DIVERGED``: local snapshots below this index may contain diverged state.
    """

    def __init__(self, memory: memoryview | None = None) -> None:
        self.slots = (memoryview(bytearray(RECORD_BYTES)) if memory is None else memory).cast("Q")

    def take_crash(self) -> tuple[int, int]:
        """Count a crash during apply. Return (index, consecutive crashes), or (0, 0)."""
        slots = self.slots
        index = slots[APPLYING]
        if not index:
            return 0, 0
        crashes = slots[CRASHES] + 1 if slots[CRASH_INDEX] == index else 1
        slots[CRASH_INDEX] = index
        slots[CRASHES] = crashes
        slots[APPLYING] = 0
        return index, crashes

    def reset_crashes(self, applied: int) -> None:
        """Reset the crash count once the replica has applied the offending entry."""
        if 0 < self.slots[CRASH_INDEX] <= applied:
            self.slots[CRASH_INDEX] = self.slots[CRASHES] = 0

    def clear(self) -> None:
        """Reset all counters. Call this when the replica starts with a new log."""
        for slot in range(len(self.slots)):
            self.slots[slot] = 0
