"""The check of the usage report at the end of a run."""

from collections.abc import Iterator

from jepsen_like.simulation.cluster import Cluster
from raftcache.cache.databases import DATABASES, PREFIXES
from raftcache.cluster.usage.reporter import TIMEOUT_S


def usage_problems(cluster: Cluster) -> Iterator[str]:
    """Compare the sizes in each ordered index with its table's, and have a node build a report."""
    for name, node in cluster.nodes.items():
        for table in (x for each in node.replicas.values() for x in each.machine.cache.tables):
            pinned = table.pinned_bytes + table.unclassified_pinned_bytes
            expected = len(table), table.used + table.condemned_bytes, pinned
            found, _ = table.survey((0, b""), (DATABASES, b""), 1, 0)
            if found != expected:
                yield f"{name} has the keys, bytes and pinned bytes {expected}, not {found}"
    node = next(iter(cluster.nodes.values()))
    report = node.usage.request(b"", PREFIXES)
    assert report is not None
    cluster.scheduler.run_until(report.done.done, cluster.scheduler.now + TIMEOUT_S)
    if len({*(groups := report.summary.usage.groups)}) < len(groups):
        yield f"a group was counted twice: {groups}"
