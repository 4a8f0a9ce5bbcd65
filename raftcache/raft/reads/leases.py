"""Read leases, under which any voter serves reads without a ReadIndex round.

**While a replica has a lease, its log contains every committed entry.** The replica is then a
*holder*. It need not know which of its entries are committed, so it reads only the keys that they
do not affect (see ``cluster.replica.unapplied``). Bodega (Hu et al., 2025) works similarly.

1. Before a lease is granted, a quorum in the leader's term knows of it. Each of these replicas
   keeps a *promise*, which lasts as long as the lease and starts later.
2. A leader commits no entry that a node with an unexpired promise lacks.
3. Votes carry the promises, so every later leader follows rule 2. A restarted replica has forgotten
   its promises, and assumes the longest for all nodes.
4. The holder counts its lease from its request, less the clock drift, on a clock that runs during a
   suspend. It starts to use the lease after applying what was committed before the promise.
5. The lease ends with the holder's term, because its own vote reports no promise to itself. It also
   ends with its configuration, because a later quorum may not overlap the one of rule 1.
6. No follower gets a lease during a change of configuration, and a voter is removed only after its
   promise has expired. A leader thus has to wait only for its own voters.

The remaining rules limit the delay of writes: only a replica with recent reads requests a lease,
and one that lags is denied it. The safety argument follows.

Assumption
----------

No node's monotonic clock runs faster than a holder's clock by more than ``max_clock_drift``. The
holder uses ``CLOCK_BOOTTIME``, which counts a suspend. A promise uses the ordinary monotonic clock.
If that stops, the promise only lasts longer.

Every promise starts after the holder has read its clock, and lasts the whole duration. The holder
deducts the drift. A promise therefore outlasts its lease, even if checks and votes pass it on and
several clocks each measure a part of it.

A holder has every committed entry
----------------------------------

Suppose that H holds a lease of term T, and that a leader commits an entry. H has the entry,
whichever leader that is:

- A leader of an earlier term: The granting leader had committed an entry in T, and H has applied
  the grant's index.
- The leader of T, before its promise: The grant's index covers the entry.
- The leader of T, after its promise: The commit has waited for H's acknowledgment.
- A later leader: It has the promise, and H cannot acknowledge its entries without leaving T.

The last case needs the promise to reach every later leader. A quorum was still in T after the
promise was made, and each member other than H has recorded it. With a quorum of two, a follower's
request is enough: the quorum is the leader and H. The quorum that elects a later leader includes
one of these members:

- If that member is H, it has left T, which ends the lease.
- If it has restarted or is a new replica, its vote reports the longest lease, ``MAX_LEASE_S``, for
  all nodes.
- Otherwise, its vote reports the promise.

Only the replicas that bootstrap a group start without promises. The keys that a split moves to such
a group are safe, because every holder of the old group has its ``Detach``.

A leadership transfer is an election like any other. Its new leader commits as soon as the holders
have acknowledged.

Membership changes
------------------

The two quorums overlap only if their configurations differ by at most one voter. A second change
requires the first to be committed, so H has appended it, which ends the lease and voids H's
requests. A follower gets no lease while a change is pending, because a leader of the previous
configuration would not wait for a new voter. Likewise, a voter is removed only after its promise
has expired.

A holder returns the latest value
---------------------------------

A client can observe only committed entries. H has them all, but does not know how much of its log
is committed. It therefore serves a read only if no unapplied entry may affect the result, which is
then the same at every later index of its log. Other reads take a ReadIndex round. A leader knows
its commit index, and ignores later entries.

The check follows the arrival of the read, so a pause at any point is harmless. Each kind of
unapplied entry affects these reads:

- A write, or a script's effects: The keys that it changes.
- ``Prepare``: The keys that it changes. Once it is applied, they stay locked until ``Decide``.
- ``Evict``: Its victims.
- Any command: Those of the whole keyspace, such as ``DBSIZE``.
- A timestamp that is ahead of H's group clock: All, because it may have expired a key.
- A flush, staged effects, ``Detach``, ``Adopt``, ``Skip``, or an unknown operation: All.
- ``Configure`` that turns leases off: All.

Eviction
--------

Normally, a write evicts keys without naming them. A leader could then report a key as missing while
a holder still returns it. Reads are not the only way to see that: listings, ``DBSIZE``,
notifications, watches, scripts and backups are others.

In lease mode, the table therefore only condemns a victim, as it does for near caches. The key stays
readable until an ``Evict`` entry names it. No reader needs a rule of its own.

This changes the state machine, so the mode is a replicated setting, ``Configure.lease_reads``. A
replica uses a lease only if its applied state has that setting and its own node has it too. Nodes
that disagree thus fall back to rounds. Every replica keeps promises and honors them, whatever its
setting.

What does not use a lease
-------------------------

Near cache grants, ACL confirmations, watches, listings, backups and the sequencer's leadership
check always take a ReadIndex round. They rely on leadership or on a complete state, and a former
leader's lease can outlast its term.

The mutants in ``jepsen_like/mutants/patches/leases/`` remove the rules one at a time.
"""

import math
from collections import deque
from functools import partial
from typing import Final

from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft import messages as wire
from raftcache.raft.replication.progress import NEVER
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.group import RaftGroup

IDLE_S: Final = 1.0
"""Time after its last read for which a replica renews its lease."""
DENIAL_S: Final = 1.0
"""Time without leases for a follower that has lagged or is being removed."""
MAX_REQUESTS: Final = 32
"""Unanswered requests that are remembered. The lease of an older one would have expired."""
ALL_NODES: Final = ""


class ReadLeases:
    """One replica's own lease, and the promises that it has made or learned of."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._options = group.options
        self._now = group.runtime.now
        self._boottime = group.runtime.boottime
        self._term, self._expires_at = 0, NEVER
        """The lease, on the ``boottime`` clock."""
        self._requests: deque[tuple[int, float]] = deque(maxlen=MAX_REQUESTS)
        """The term and ``boottime`` of each request that may still be granted."""
        self._wanted = False
        """Whether there has been a read since the last ``on_timer``."""
        self._wanted_until = NEVER
        self.renews = True
        """False while this node is slow or shutting down, so that no write waits for it."""
        self.promises = {ALL_NODES: self._now() + MAX_LEASE_S}
        """The monotonic time until which each node may hold a lease."""
        self._quorum_index = 0
        """The last index that a quorum had stored at the previous ``on_timer``."""

    # -- the holder

    @property
    def valid(self) -> bool:
        """Whether this replica is a holder."""
        return self._term == self._log.term and self._boottime() < self._expires_at

    def use(self) -> bool:
        """Return whether a read may use the lease, and keep requesting it for ``IDLE_S``."""
        self._wanted = True
        return self.valid and not buggify("lease not trusted")

    @property
    def idle(self) -> bool:
        return not self._wanted and self._now() >= self._wanted_until

    def drop(self) -> None:
        """End the lease, and ignore the grants of earlier requests."""
        self._expires_at = NEVER
        self._requests.clear()

    def _request(self) -> None:
        group = self._group
        if group.leader is None or not (self.renews and group.may_vote):
            return
        duration_ms = math.ceil(1000 * self._options.lease_s)
        request = wire.LeaseRequest(group.id, self._log.term, self._boottime(), duration_ms)
        self._requests.append((request.term, request.sent_at))
        if group.is_leader:
            self.promise({group.node: duration_ms})
            group.reads.confirm(partial(self._begin, request.term, request.sent_at))
        else:
            group.network.send(group.leader, request)

    def on_grant(self, _node: str, grant: wire.LeaseGrant) -> None:
        if (grant.term, grant.sent_at) in self._requests:
            begin = partial(self._begin, grant.term, grant.sent_at)
            self._group.reads.wait_for_index(grant.index, begin)

    def _begin(self, term: int, sent_at: float, confirmed: bool) -> None:
        if confirmed and (term, sent_at) in self._requests:
            mark("replica holds a read lease")
            self._term = term
            self._expires_at = sent_at + self._duration_s()

    def _duration_s(self) -> float:
        """Return ``lease_s`` less the drift, because the other clocks may run faster."""
        return self._options.lease_s * (1.0 - self._options.max_clock_drift)

    # -- promises

    def promise(self, durations_ms: dict[str, int]) -> None:
        """Record that each node may hold a lease for the given time from now."""
        now = self._now()
        for node, duration_ms in durations_ms.items():
            until = now + min(duration_ms / 1000, MAX_LEASE_S)
            self.promises[node] = max(until, self.promises.get(node, NEVER))

    def remaining_ms(self) -> dict[str, int]:
        """Return the unexpired promises, for another replica's ``promise``."""
        now = self._now()
        return {x: math.ceil(1000 * (end - now)) for x, end in self.promises.items() if end > now}

    def may_hold(self, node: str) -> bool:
        promises = self.promises
        return self._now() < max(promises.get(node, NEVER), promises.get(ALL_NODES, NEVER))

    # -- the leader

    def on_request(self, node: str, request: wire.LeaseRequest) -> None:
        group = self._group
        if not (group.is_leader and node in group.other_voters and self._may_grant(node)):
            return
        self.promise({node: request.duration_ms})
        if group.reads.forms_quorum(node, request.term):
            self._grant(node, request, True)
        else:
            group.reads.confirm(partial(self._grant, node, request))

    def _may_grant(self, node: str) -> bool:
        follower = self._group.followers[node]
        # ``_deny_lagging`` needs a quorum's acknowledgments, which a new leader does not have yet.
        keeps_up = follower.healthy and follower.match >= self._group.term_start_index
        keeps_up = keeps_up and self._now() >= follower.lease_denied_until
        return keeps_up and self._log.configurations.settled

    def _grant(self, node: str, request: wire.LeaseRequest, confirmed: bool) -> None:
        group = self._group
        if confirmed:
            group.replication.send_commit(node)
            grant = wire.LeaseGrant(group.id, request.term, request.sent_at, group.commit_index)
            group.network.send(node, grant)

    def commit_limit(self) -> int:
        """Return the last index that all possible holders have stored."""
        holders = (x.match for x in self._group.followers.voters if self.may_hold(x.node))
        return min(holders, default=self._log.last_index)

    def deny(self, node: str) -> None:
        """Grant ``node`` no lease for ``DENIAL_S``."""
        self._group.followers[node].lease_denied_until = self._now() + DENIAL_S

    def _deny_lagging(self) -> None:
        """Deny the followers that lack an entry which a quorum had one timer interval ago."""
        group = self._group
        matches = [self._log.durable_index]
        for follower in group.followers.voters:
            matches.append(follower.match)
            if follower.match < self._quorum_index:
                self.deny(follower.node)
        self._quorum_index = sorted(matches)[-group.majority]

    def on_timer(self) -> None:
        group = self._group
        now = self._now()
        if group.is_leader:
            self._deny_lagging()
        else:
            self._quorum_index = 0
        if self.promises and min(self.promises.values()) <= now:
            self.promises = {node: end for node, end in self.promises.items() if end > now}
            group.replication.advance_commit()
        if self._wanted:
            self._wanted = False
            self._wanted_until = now + IDLE_S
        if now < self._wanted_until:
            self._request()
