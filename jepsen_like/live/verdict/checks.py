"""What a run checked, how much of it, and with which result. Most checks are workloads."""

from collections import Counter
from string import digits
from typing import Final

from jepsen_like.clients.workloads import PYTHON_WORKLOAD, TYPES, WORKLOADS
from jepsen_like.live.system import System
from jepsen_like.live.systems.existing import ExistingCluster
from jepsen_like.live.verdict.outcome import LIVENESS_VIOLATIONS, RunOutcome, RunPlan
from jepsen_like.workloads.registry import FEATURES

MIN_CASES: Final = 10
TOO_FEW: Final = "too few cases"
GUARANTEES: Final = {
    "register": "Reads return the latest write, and a compare-and-set has one winner",
    "counter": "No increment is lost or applied twice",
    "set": "A key that was written once stays readable",
    "txn": "Transactions are atomic and strictly serializable",
    "expiry": "Keys do not expire early or reappear",
    "eviction": "An eviction restores no old value",
    "no-evict": "Protected keys are not evicted",
    "batch": "Batched operations are linearizable, and a pipeline keeps its order",
    "collections": "No element is lost or duplicated, and moves are atomic",
    "client": "The near cache of the Python client is never stale",
    "stale": "Reads with a staleness bound stay within it",
    "scan": "A scan misses no key",
    "ttl": "TTLs run neither too fast nor too slowly",
    "queues": "No element is lost, duplicated or reordered, and no wakeup is missed",
    "bounds": "Counters stay within their bounds, and a rejected increment changes nothing",
    "ledgers": "Scripts are atomic",
    "pipelines": "Pipelines keep their order and have no dependency cycle",
    "pubsub": "No message is lost, duplicated or reordered",
    "tracking": "Client caches receive every invalidation",
    "watch": "Watch streams have no gaps",
    "backups": "A backup is a point-in-time snapshot",
    "users": "A revoked permission ends in time",
    "protocol": "Every reply is well-formed",
    "liveness": "No node exits by itself, and all recover after the faults",
    "resources": "Memory, file descriptors and disk usage level off",
    "command": "The program in --command succeeds",
}
GENERAL: Final = frozenset({"protocol", "liveness", "resources", "command"})
"""The checks that are not workloads."""
BY_VIOLATION: Final = {
    "stale read too old": "stale",
    "invalid response": "protocol",
    "resource usage keeps growing": "resources",
    **dict.fromkeys(LIVENESS_VIOLATIONS, "liveness"),
}
_BY_PREFIX: Final = {
    kind.prefix: "collections" if name in TYPES else name
    for name, kinds in WORKLOADS.items()
    for kind in kinds
}


def of_key(key: str) -> str:
    return _BY_PREFIX[key.rstrip(digits)]


def summarize(system: System, plan: RunPlan, outcome: RunOutcome) -> list[dict[str, str]]:
    """Return the name, guarantee, extent and result of each check."""
    operations: Counter[str] = Counter()
    for kind in (kind for name in plan.workloads for kind in WORKLOADS.get(name, ())):
        operations[of_key(kind.prefix)] += outcome.cases.operations[kind]
    if "stale" in plan.workloads:
        operations["stale"] = outcome.measurements.by_op["stale"]
    specific = {
        "eviction": (len(outcome.cases.evictions), "reads of evicted keys"),
        "no-evict": (outcome.cases.survivals(), "reads of keys that LRU would have evicted"),
        PYTHON_WORKLOAD: (getattr(system, "near_cache_hits", 0), "near cache hits"),
    }
    extents = {x: specific.get(x, (count, "operations")) for x, count in operations.items()}
    extents |= {name: (n, FEATURES[name].counter) for name, n in outcome.feature_checks.items()}
    if operations:
        extents["protocol"] = outcome.measurements.by_op.total(), "operations"
    results = {name: TOO_FEW for name, (count, _) in extents.items() if count < MIN_CASES}
    if isinstance(system, ExistingCluster) and not system.protected:
        results = dict.fromkeys(operations, "losses not checked") | results
    if outcome.unread_keys or not outcome.measurements.acknowledged_writes:
        results |= dict.fromkeys(operations, "undecided")
    results |= {of_key(key): "undecided" for key in outcome.undecided}
    if system.guarantees_liveness:
        extents["liveness"] = len(outcome.faults), "faults" if len(outcome.faults) != 1 else "fault"
        if not any(fault.is_evidence for fault in outcome.faults):
            results["liveness"] = TOO_FEW
    if outcome.usage is not None:
        extents["resources"] = sum(x.grows is not None for x in outcome.usage.trends()), "trends"
        if not outcome.usage.is_fully_checked():
            results["resources"] = TOO_FEW
    if (program := outcome.program) is not None:
        extents["command"] = 1, f"run of {program.command}, exit status {program.status}"
        if program.failed or program.stopped_by:
            results["command"] = "failed" if program.failed else "stopped"
    results |= {violation.check: "failed" for violation in outcome.violations}
    return [
        {
            "name": name,
            "guarantee": GUARANTEES.get(name, ""),
            "extent": "{:,} {}".format(*extents[name]) if name in extents else "",
            "result": results.get(name, "passed"),
        }
        for name in dict.fromkeys([*extents, *results])
    ]
