"""Updates of a group's replicated settings, including its memory budget."""

from math import inf

from msgspec.structs import replace

from raftcache.cache import version_6
from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.engine.sessions import CLIENT_TTL_MS
from raftcache.cache.engine.state_machine import merge_settings
from raftcache.cache.ops import Configure
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.demand import granted_budget, usage
from raftcache.cluster.replica.interfaces import ReplicaHost, ReplicaState
from raftcache.config.memory import are_similar
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.member_list import MemberList
from raftcache.runtime.buggify import buggify
from raftcache.runtime.cluster_version import in_effect


class SettingsWriter:
    """The source of a leader's ``Configure`` entries. At most one is in progress."""

    def __init__(self, replica: ReplicaState, host: ReplicaHost) -> None:
        self._replica = replica
        self._host = host
        self._topology = host.topology
        self.pending: Batch | None = None
        """The batch with the settings change (``Configure``) that is in progress, if any."""
        self.due = False
        """Whether the next log entry is reserved for a settings change (``Configure``)."""
        self._share_kept_since = self._unit_kept_since = inf

    def check(self) -> bool:
        """Return whether the settings are outdated, and set ``due`` unless a change is pending."""
        settings = self._replica.machine.settings
        outdated = settings != merge_settings(settings, self._desired_settings())
        if not (outdated or buggify("unchanged settings rewritten")):
            return False
        if self.pending is None:
            self.due = True
        return True

    def take(self) -> Batch:
        """Return the batch with the change that is ``due``."""
        self.due = False
        batch = self.pending = Batch(self._replica.id, BatchKind.WRITE, self._on_configured)
        batch.ops = CommandBatch([self._desired_settings()])
        return batch

    def _on_configured(self, _batch: Batch, _outcome: ProposalOutcome, _results: Results) -> None:
        self.pending = None

    def _share_after_split(self, share_bytes: int) -> int:
        """Delay a lower share for one TTL if plain sessions would fill over half of their table.

        A split lowers the share, but both groups keep all records. The factor of 2 bounds the
        memory after repeated splits.
        """
        machine = self._replica.machine
        now = self._host.runtime.now()
        current = machine.settings.share_bytes
        plain = machine.sessions.plain
        crowded = 2 * plain.records.used * current > plain.max_bytes * share_bytes
        if share_bytes >= current or not crowded:
            self._share_kept_since = inf
            return share_bytes
        self._share_kept_since = min(self._share_kept_since, now)
        expired = now > self._share_kept_since + plain.ttl_ms / 1000
        return share_bytes if expired else min(current, 2 * share_bytes)

    def _keeps_unit_of_version_6(self, unit_bytes: int) -> bool:
        """Return whether to delay, for one TTL, a smaller unit that would drop sessions."""
        machine = self._replica.machine
        settings = machine.settings
        old_bytes = settings.share_bytes // version_6.UNITS_PER_SHARE
        if settings.session_unit_bytes != old_bytes and not version_6.applies(settings):
            return False
        now = self._host.runtime.now()
        self._unit_kept_since = min(self._unit_kept_since, now)
        ttl_s = max(settings.idempotency_key_ttl_ms, CLIENT_TTL_MS) / 1000
        drops = unit_bytes < min(old_bytes, machine.sessions.used_unit_bytes)
        return drops and now < self._unit_kept_since + ttl_s

    def _desired_settings(self) -> Configure:
        replica = self._replica
        settings = replica.machine.settings
        members = self._topology.member_list
        # Keep the share if an earlier leader had a newer list, or if there is no list yet.
        share_bytes = settings.share_bytes
        unit_bytes = settings.session_unit_bytes
        if not share_bytes or members.revision >= max(1, settings.revision):
            nodes = (*replica.raft.voters, *(replica.target_voters or ()))
            share_bytes = equal_bytes = self._topology.share_bytes(nodes)
            if members.founders.version:
                share_bytes = self._share_after_split(equal_bytes)
            unit_bytes = self._topology.session_unit_bytes(nodes) * share_bytes // equal_bytes
        if self._keeps_unit_of_version_6(unit_bytes):
            share_bytes = settings.share_bytes
            unit_bytes = share_bytes // version_6.UNITS_PER_SHARE
        budgets = self._host.budgets
        budget_bytes = settings.budget_bytes
        budget_revision = settings.budget_revision
        grant = budgets.grant(replica.id)
        if grant is not None and grant.revision > budget_revision:
            budget_bytes = granted_budget(grant, budget_bytes, *usage(replica.machine))
            budget_revision = grant.revision
        desired = replace(
            self._host.agreed_settings(settings),
            budget_bytes=budget_bytes or share_bytes,
            budget_revision=budget_revision,
            share_bytes=share_bytes,
            session_unit_bytes=unit_bytes,
            cluster_version=in_effect(max(settings.cluster_version, members.cluster_version)),
            revision=max(settings.revision, members.revision),
        )
        if replica.id != 0:
            return desired
        cluster_id, listed = self._host.cluster_metadata(settings)
        configured_memory = settings.configured_memory
        if members.revision >= settings.revision:
            configured_memory = _configured_memory(members, settings)
        return replace(
            desired,
            cluster_id=cluster_id,
            members=listed,
            allocation=budgets.log_allocation(settings),
            configured_memory=configured_memory,
        )


def _configured_memory(members: MemberList, settings: Configure) -> int:
    """Return the capacity of the majority. A change of it ends a ``CONFIG SET maxmemory``."""
    before = settings.configured_memory
    after = members.majority_memory()
    if not after or are_similar(before, after):
        return before
    # While the members shrink one by one, the override keeps the remaining ones from filling up.
    is_shrinking = 0 < settings.memory_limit <= after < before
    if is_shrinking and any(are_similar(before, x.memory_bytes) for x in members.members):
        return before
    return after
