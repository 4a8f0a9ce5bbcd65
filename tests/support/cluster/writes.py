"""Helpers to generate and count writes in a simulated cluster."""

from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage


def entries(stage: Stage, group: int) -> int:
    """Return the number of log entries that the leaders of ``group`` have committed so far."""
    return sum(n.group_metrics[group].batch_operations.count for n in stage.cluster.nodes.values())


def fill(stage: Stage, *names: str) -> dict[bytes, bytes]:
    """Fill the disks of the given nodes, write until group 0 rejects, and return the acknowledged
    writes.
    """
    acknowledged: dict[bytes, bytes] = {}
    for name in names:
        stage.cluster.disks[name].free_bytes = 0
    for i in range(3000):
        key = stage.key_of(0, i % 20)
        value = b"%d" % i * 2000
        result = stage.set(key, value)
        if result.status is Status.STORAGE_FULL:
            return acknowledged
        if result.status is Status.UNKNOWN and stage.loads:
            # The leader has accepted an entry that no longer fits. It commits once space is freed.
            assert stage.set(key, value).status is Status.STORAGE_FULL
            acknowledged.pop(key, None)
            return acknowledged
        assert result.status in (Status.OK, Status.CREATED)
        acknowledged[key] = value
    raise AssertionError("the disks did not fill up")
