"""The capacity check that precedes a restore, against what the groups then accept."""

import json
from typing import Any

import pytest

from jepsen_like.simulation.cluster import SMALL_MEMORY
from raftcache.cache.engine.records import StringRecord, encode_page
from raftcache.cache.ops import Restore, Status
from raftcache.tools.backup.restore import RestoreRequirements
from raftcache.tools.errors import BackupError
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests

__all__ = ["close_requests"]
pytestmark = pytest.mark.usefixtures("close_requests")


@pytest.mark.parametrize(
    ("settings", "percent", "evicts"),
    [
        ({"reads": "quorum"}, 97, False),
        ({"reads": "quorum"}, 103, True),
        ({"reads": "lease"}, 97, True),
        ({"reads": "lease"}, 93, False),
        ({"reads": "lease", "policy": "noeviction"}, 97, False),
        ({"near_cache_prefixes": ("near:",)}, 97, True),
    ],
)
def test_backup_within_capacity_evicts_only_once_it_fills_the_cluster(
    settings: dict[str, Any], percent: int, evicts: bool
) -> None:
    stage = Stage(groups=1, durable=False, max_memory=SMALL_MEMORY, **settings)
    request = PendingRequest(stage, "n1", "/v1/restore")
    assert request.status() == 200
    target = json.loads(request.data.partition(b"\r\n\r\n")[2])
    cache = stage.node().replicas[0].machine.cache
    value = bytes(cache.table.budget // 100 - cache.cost(b"000", 0))
    requirements = RestoreRequirements(target)
    statuses = set()
    for number in range(percent):
        record = StringRecord(b"%03d" % number, 0, value)
        requirements.add(page := encode_page([record]), [record])
        status = stage.write(Restore(record.key, page, False, b"")).status
        assert status is Status.OK or requirements.fills(target)
        statuses.add(status)
    assert statuses == ({Status.OK, Status.OUT_OF_MEMORY} if evicts else {Status.OK})
    if percent <= 100:
        requirements.check(target, evict=False)
    else:
        with pytest.raises(BackupError, match="does not fit"):
            requirements.check(target, evict=False)
