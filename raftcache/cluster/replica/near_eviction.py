"""Eviction of *near keys*, the keys in ``near_cache_prefixes``.

With ``Configure.lease_reads``, all keys are evicted in this way, so that the log names each victim.

Near keys share the policy's order and protection rules with all other keys. The table only
*condemns* a near victim (see ``cache.keyspace.table.CONDEMNED``), and the leader then deletes it
with an ``Evict``. Each log entry ends by selecting victims until ``Cache.headroom`` is free. The
leader starts when condemned keys fill 1/4 of the headroom.

**Safety.** A condemned key keeps its value and version, so its copies stay valid. Only ``Evict``
evicts it, and that passes ``NearLeases`` like any write, also after an election or a split. The
table and the leases take their prefixes from the same ``Configure``, which revokes all copies
before it changes them. The leader's choice may be outdated when it is applied, so ``Evict`` skips
the keys that are locked, or have been written or protected since.

**Liveness.** Condemned keys are replicated state, so a new leader continues. An ``Evict`` waits for
at most one lease, and reads cannot save its keys. Locked keys are passed over, and are no lag. Held
keys get a second chance, but only for ``MAX_FRUITLESS_STEPS`` in a row.

**Memory.** Condemned keys do not count against the budget, so they never cause a rejection. A group
exceeds its budget only by condemned keys, which ``backpressure`` limits. Writes to protected keys
are exempt from that, so steps are ``OVERRUN_FACTOR`` times larger if those outpace eviction.

**Order.** The leader does not see the hits in a near cache, so it touches a held victim instead of
deleting it. Clients do not report the copies that they drop, so held keys could displace all
others. Once they may fill 1/4 of the budget, the second chance therefore also revokes the copies,
like the reference bit of CLOCK. A client that still uses such a key reads it again.
"""

from collections.abc import Callable
from typing import Final

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.ops import Evict
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.backpressure import Backpressure
from raftcache.cluster.replica.near_leases import COPY_BYTES, MAX_REVOKED_BYTES, Grantor, NearLeases
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import mark

MAX_KEYS: Final = 1024
MAX_KEY_BYTES: Final = 256 * 1024
"""Limits of one *step*, which is one ``Evict``."""
OVERRUN_FACTOR: Final = 16
"""Lets a step delete about as many small keys as a full log entry can condemn."""
MAX_LOCKED_KEYS: Final = 4096
"""Number of locked keys that a step can pass over."""
MAX_FRUITLESS_STEPS: Final = 32
MAX_FRUITLESS_S: Final = 1.0
"""Limits on consecutive steps whose victims are mostly held. Further steps evict held keys too."""


class NearEvictor:
    """The source of a leader's ``Evict`` operations. At most one is in progress."""

    def __init__(
        self,
        replica: Grantor,
        leases: NearLeases,
        backpressure: Backpressure,
        submit: Callable[[Batch], None],
        now: Callable[[], float],
    ) -> None:
        self._replica = replica
        self._leases = leases
        self._submit = submit
        self._now = now
        self._backpressure = backpressure
        self._pending = False
        self._step_bytes = 0
        self._fruitless = 0
        self._fruitless_since = 0.0

    def advance(self) -> None:
        """Start a step if one is due, and update the backpressure."""
        if self._replica.applying:
            return
        cache = self._replica.machine.cache
        backlog = cache.table.condemned_bytes
        if not backlog:
            self._backpressure.update(0)
            self._fruitless = 0
            return
        locks = self._replica.machine.participant.locks
        # Less than the headroom is free if the state machine has yet to select more victims.
        free = max(0, min(cache.headroom, cache.table.budget - cache.table.used))
        if locks and backlog > free // 4:
            backlog -= sum(cost for key, cost in self._candidates() if key in locks)
        self._backpressure.update(cache.table.condemned_bytes - backlog)
        if backlog <= free // 4:
            self._fruitless = 0
        elif not self._pending:
            factor = OVERRUN_FACTOR if self._backpressure.is_overrun else 1
            victims = [each for each in self._candidates(factor) if each[0] not in locks]
            if victims:
                batch = Batch(self._replica.id, BatchKind.WRITE, self._on_ended)
                step = self._step(victims[: factor * MAX_KEYS], factor * MAX_KEY_BYTES)
                self._step_bytes = sum(map(dict(victims).__getitem__, step.keys))
                batch.ops = CommandBatch([step])
                self._pending = True
                self._submit(batch)

    def _candidates(self, factor: int = 1) -> list[tuple[bytes, int]]:
        """Return enough condemned keys for a step, with their costs. Each key is a copy."""
        table = self._replica.machine.cache.table
        locks = self._replica.machine.participant.locks
        for limit in (factor * MAX_KEYS // 64, factor * MAX_KEYS // 8):
            found = table.condemned(limit)
            if sum(len(key) for key, _ in found if key not in locks) > factor * MAX_KEY_BYTES:
                return found
        return table.condemned(factor * MAX_KEYS + min(len(locks), MAX_LOCKED_KEYS))

    def _on_ended(self, _batch: Batch, _outcome: ProposalOutcome, results: Results) -> None:
        if results and not results.locked:
            self._backpressure.ceiling -= self._step_bytes // 2
        self._pending = False

    def _step(self, victims: list[tuple[bytes, int]], max_bytes: int) -> Evict:
        cache = self._replica.machine.cache
        leases = self._leases
        now = self._now()
        free, held = self._partition(victims, max_bytes)
        held_bytes = sum(held.values())
        if not self._fruitless:
            self._fruitless_since = now
        self._fruitless = self._fruitless + 1 if held_bytes > 4 * sum(free.values()) else 0
        if not held:
            return Evict((*free,), cache.table.version)
        overdue = self._fruitless and now - self._fruitless_since > MAX_FRUITLESS_S
        if overdue or self._fruitless > MAX_FRUITLESS_STEPS:
            mark("held near key evicted")
            return Evict((*free, *held), cache.table.version)
        mark("held near key gets a second chance")
        copies = sum(len(each.keys) for each in leases.sessions.values())
        if copies * held_bytes // len(held) > cache.table.budget // 4:
            leases.revoke_copies(frozenset(held), now)
        return Evict((*free,), cache.table.version, (*held,))

    def _partition(
        self, victims: list[tuple[bytes, int]], max_bytes: int
    ) -> tuple[dict[bytes, int], dict[bytes, int]]:
        """Return the costs of the victims that fit into one step: the free and the held ones."""
        in_near_caches = self._leases.held(key for key, _ in victims)
        free = dict[bytes, int]()
        held = dict[bytes, int]()
        size = revoked = 0
        for key, cost in victims:
            size += len(key)
            revoked += COPY_BYTES + len(key) if key in in_near_caches else 0
            if (free or held) and (size > max_bytes or revoked > MAX_REVOKED_BYTES):
                break
            (held if key in in_near_caches else free)[key] = cost
        return free, held
