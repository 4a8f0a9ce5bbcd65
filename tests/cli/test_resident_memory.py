"""The bound on resident memory that a node process reports, in virtual time."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftcache.cli import process
from raftcache.compat.redis.server.replies import OK
from raftcache.config import Settings
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

MB = 1024 * 1024


def test_resident_bound_follows_a_raised_maxmemory(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, groups=2, max_memory=4 * MB)
    settings = Settings.model_construct(max_memory=4 * MB)
    client, resident = Client(stage, "n1"), process.ResidentMemory(settings, stage.node("n1"))
    bound = resident.measure()[1]
    monkeypatch.setattr(process, "cgroup_limit_bytes", lambda: bound + 5 * MB)
    for limit_mb, increase_mb, warnings in ((1, 0, 0), (6, 5, 0), (10, 10, 1), (0, 0, 0)):
        assert client.pipeline(("CONFIG", "SET", "maxmemory", str(limit_mb * MB))) == [OK]
        monkeypatch.setattr(process, "_log", log := Mock())
        assert resident.measure()[1] == resident.measure()[1] == bound + increase_mb * MB
        assert log.warning.call_count == warnings
