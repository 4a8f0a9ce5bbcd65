"""The feature workloads by name, with the node settings that they need."""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from jepsen_like.clients.host import ClientHost
from jepsen_like.workloads import backups, bounds, ledgers, pipelines, pubsub, queues, users, watch
from jepsen_like.workloads.self_checking import ScanClient, TtlClient


class FeatureWorkload(Protocol):
    """A workload that runs during fault injection and reports to ``ClientHost.violation``.

    If it has a method ``check``, that method is called after all its requests have completed.
    """

    def start(self) -> None:
        """Start the clients. The cluster is ready."""
        ...

    def stop(self) -> None:
        """Stop issuing requests. The cluster has recovered from all faults."""
        ...


class Feature(NamedTuple):
    create: Callable[[ClientHost], FeatureWorkload]
    counter: str
    """The entry of ``ClientHost.counts`` that shows how much the workload has checked."""
    settings: Mapping[str, str] = {}
    """Node settings that the workload needs, as on the command line."""


FEATURES: Final = {
    "scan": Feature(ScanClient, "scans"),
    "ttl": Feature(TtlClient, "TTL checks"),
    "queues": Feature(queues.QueueWorkload, "queue elements pushed"),
    "bounds": Feature(bounds.BoundsWorkload, "bounds checked"),
    "ledgers": Feature(
        ledgers.LedgerWorkload,
        "script ledgers checked",
        {"max_script_steps": str(ledgers.MAX_SCRIPT_STEPS)},
    ),
    "pipelines": Feature(pipelines.PipelineWorkload, "pipelined units"),
    "pubsub": Feature(pubsub.PubSubWorkload, "messages received"),
    "tracking": Feature(pubsub.TrackingWorkload, "client cache entries checked"),
    "watch": Feature(watch.WatchWorkload, "watch events", {"max_watch_history": "1mb"}),
    "backups": Feature(
        backups.BackupWorkload,
        "backups checked",
        {"backup_timeout": f"{backups.BACKUP_TIMEOUT_S * 1000:.0f}ms"},
    ),
    "users": Feature(
        users.AclWorkload, "requests after a revocation", {"acl_lease": f"{users.LEASE_S:g}s"}
    ),
}
"""The feature workloads, by their name in ``run --workloads``."""
