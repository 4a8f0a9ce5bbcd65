"""Check that a group's replicated settings converge to those of a majority of the nodes."""

from collections import Counter

from msgspec.structs import replace

from jepsen_like.simulation.cluster import Cluster
from raftcache.cache.ops import Configure
from raftcache.cluster.control.agreement import SHARED_FIELDS
from raftcache.config import Settings
from raftcache.runtime.cluster_version import CLUSTER_VERSION


def _replicated(settings: Settings) -> Configure:
    """Return the ``Configure`` for ``settings``, without what ``MembershipChecker`` covers."""
    return Configure(
        budget_bytes=0,
        policy=settings.policy,
        idempotency_key_ttl_ms=round(settings.idempotency_key_ttl * 1000),
        max_idempotency_keys=settings.max_idempotency_keys,
        no_evict_prefixes=tuple(sorted(map(str.encode, ("lock:", *settings.no_evict_prefixes)))),
        cluster_version=CLUSTER_VERSION,
        events=settings.notify_keyspace_events,
        near_cache_prefixes=tuple(sorted(x.encode() for x in settings.near_cache_prefixes)),
        near_cache_lease_ms=round(settings.near_cache_lease * 1000),
        lease_reads=settings.reads == "lease",
    )


def _without_overrides(found: Configure) -> Configure:
    """Return ``found`` without the overrides that clients made with ``CONFIG SET``."""
    events = found.events if found.configured_events is None else found.configured_events
    return replace(found, policy=found.configured_policy or found.policy, events=events)


def has_majority_settings(cluster: Cluster, found: Configure) -> bool:
    """Return whether ``found``, without overrides, has each value on which a majority agrees."""
    members = cluster.member_list()
    configured = _without_overrides(found)
    running = [_replicated(x.settings) for name, x in cluster.nodes.items() if name in members]
    for name in SHARED_FIELDS:
        for value, count in Counter(getattr(each, name) for each in running).items():
            if 2 * count > len(members) and getattr(configured, name) != value:
                return False
    return True
