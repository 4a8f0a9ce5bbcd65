"""A fixture that keeps a Raft schedule independent of the tests before it."""

from __future__ import annotations

from typing import Final

import pytest

from raftcache.raft import group
from raftcache.storage import group_log, segments

_LIMITS: Final = (
    (group, "MAX_APPLY_ENTRIES", group.MAX_APPLY_ENTRIES),
    (group_log, "SNAPSHOT_AFTER_BYTES", group_log.SNAPSHOT_AFTER_BYTES),
    (segments, "SEGMENT_BYTES", segments.SEGMENT_BYTES),
)


@pytest.fixture(autouse=True)
def production_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the limits that a simulated cluster leaves reduced."""
    for module, name, value in _LIMITS:
        monkeypatch.setattr(module, name, value)
