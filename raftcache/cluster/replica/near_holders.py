"""The near cache clients that are connected to this node, and the relay of their messages.

A client that holds leases (a *holder*, see ``near_leases``) keeps one connection to any node. The
leaders send their revocations to that node, which returns the holder's acknowledgments. A closed
connection acknowledges nothing, because the holder may not have noticed and may still use its
copies.
"""

import asyncio
from collections.abc import Mapping, Sized
from typing import Final, Protocol

from raftcache.cluster.dispatch import handles
from raftcache.cluster.messages import (
    ReleaseLeases,
    RevocationAck,
    RevokeCopies,
    broadcast,
    payload,
)
from raftcache.config.limits import Limits
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.counters import NearCacheCounters

MAX_UNACKNOWLEDGED_BYTES: Final = 4 * 1024 * 1024
"""Size of a near cache client's unacknowledged revocations above which it is disconnected."""
MAX_UNSENT_BYTES: Final = 64 * 1024
"""Size of the keys in a holder's unsent revocations. Further ones revoke all keys."""
REVOCATION_BYTES: Final = 200
"""Estimated memory of one queued near cache revocation, excluding its keys."""
SUSPENDED_LEASES: Final = 4
"""Lease durations without grants for a user whose holders keep ignoring revocations."""

Revocation = tuple[int, list[bytes] | None]
"""The number with which a holder acknowledges, and the keys to drop (None for all)."""


class _Leases(Protocol):
    """The part of ``NearLeases`` that the relay uses."""

    bytes: int

    @property
    def sessions(self) -> Sized: ...
    def on_ack(self, ack: RevocationAck) -> None: ...
    def on_release(self, holder: str) -> None: ...


class _Replica(Protocol):
    @property
    def leases(self) -> _Leases: ...


class TooManyHoldersError(Exception):
    """The node has reached ``max_near_cache_holders``."""


class Holder:
    """The connection of one near cache client."""

    def __init__(self, owner: NearHolders, holder_id: str) -> None:
        self._owner = owner
        self.id = holder_id
        """The client's ID: a random string, a period, and the ID of this node."""
        self._unsent: list[Revocation] = []
        self._unsent_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        self._number = 0
        self._unacknowledged: dict[int, tuple[str, RevocationAck, int]] = {}
        """The leader, acknowledgment and size in bytes of each revocation, by number."""
        self.bytes = 0
        """Estimated memory of this client's unacknowledged near cache revocations, in bytes."""

    @property
    def overflowed(self) -> bool:
        """Whether the holder has acknowledged too little and must be disconnected."""
        return self.bytes > MAX_UNACKNOWLEDGED_BYTES

    def revoke(self, leader: str, message: RevokeCopies) -> None:
        """Queue a request from the node ``leader`` to drop keys from the client's near cache."""
        if self.overflowed:
            return
        size = REVOCATION_BYTES + sum(map(len, message.keys or ()))
        self._number += 1
        self.bytes += size
        ack = RevocationAck(message.group, message.id, self.id)
        self._unacknowledged[self._number] = leader, ack, size
        self._unsent_bytes += size - REVOCATION_BYTES
        fits = self._unsent_bytes <= MAX_UNSENT_BYTES
        self._unsent.append((self._number, message.keys if fits else None))
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def take(self) -> list[Revocation]:
        """Wait for near cache revocations to send to the client, and return them."""
        if not self._unsent:
            self._waiter = self._owner.runtime.future()
            await self._waiter
        unsent = self._unsent
        self._unsent = []
        self._unsent_bytes = 0
        return unsent

    def acknowledge(self, number: int) -> bool:
        """Forward an acknowledgment to its leader. Return False if it is not pending."""
        if number not in self._unacknowledged or (self._unsent and number >= self._unsent[0][0]):
            return False
        leader, ack, size = self._unacknowledged.pop(number)
        self.bytes -= size
        self._owner.send(leader, ack)
        return True

    def release(self) -> None:
        """Notify all leaders that the client has stopped using its near cache."""
        self._owner.release(self.id)

    def close(self) -> None:
        """Unregister the client. Its near cache leases remain valid until they expire."""
        del self._owner.connected[self.id]


class NearHolders:
    """A node's holders. ``prefixes`` is the local setting, not the groups' replicated one."""

    def __init__(
        self,
        peers: Peers,
        node: str,
        replicas: Mapping[int, _Replica],
        limits: Limits,
        prefixes: tuple[bytes, ...],
    ) -> None:
        self.runtime = peers.runtime
        self.limits = limits
        self.prefixes = prefixes
        self._peers = peers
        self._node = node
        self._replicas = replicas
        self.connected: dict[str, Holder] = {}
        self._ignored_at: dict[str, float] = {}
        """For each user, the expiration of a recent lease that a write had to wait out."""
        self.suspended: set[str] = set()
        """The users who currently get no leases from this node."""
        self.counters = NearCacheCounters(self._usage)

    def _usage(self) -> tuple[int, int, int]:
        tables = [replica.leases for replica in self._replicas.values()]
        sessions = sum(len(each.sessions) for each in tables)
        return len(self.connected), sessions, sum(each.bytes for each in tables)

    @property
    def queued_bytes(self) -> int:
        """Estimated memory of all unacknowledged near cache revocations, in bytes."""
        return sum(holder.bytes for holder in self.connected.values())

    def open(self) -> Holder:
        """Register a holder that the caller must close, or raise ``TooManyHoldersError``."""
        if len(self.connected) >= self.limits.max_near_cache_holders:
            self.counters.limited += 1
            raise TooManyHoldersError
        holder = Holder(self, f"{self.runtime.random.getrandbits(128):032x}.{self._node}")
        self.connected[holder.id] = holder
        return holder

    def note_ignored(self, user: str, expired_at: float, lease_s: float) -> None:
        """Record that a write has waited out a lease, and suspend ``user`` if that repeats.

        The penalty applies to the user, because a client can choose a new holder ID. Leases that
        expire together count once, so that the crash of a client does not penalize the others.
        """
        period_s = SUSPENDED_LEASES * lease_s
        if user not in self._ignored_at:
            self._ignored_at[user] = expired_at
            self.runtime.call_later(period_s, self._ignored_at.pop, user)
        elif expired_at > self._ignored_at[user] + lease_s / 2 and user not in self.suspended:
            self.suspended.add(user)
            self.runtime.call_later(period_s, self.suspended.remove, user)

    def is_reachable(self, node: str) -> bool:
        return node == self._node or self._peers.connected(node)

    def send(self, node: str, message: RevokeCopies | RevocationAck) -> None:
        """Send ``message`` to ``node``, which may be this node. The message may be lost."""
        if node == self._node:
            self.on_message(node, message)
        else:
            self._peers.send(node, payload(message))

    def release(self, holder: str) -> None:
        """Notify all nodes that the client ``holder`` has given up its near cache leases."""
        broadcast(self._peers, ReleaseLeases(holder))
        self.on_message(self._node, ReleaseLeases(holder))

    @handles(RevokeCopies, RevocationAck, ReleaseLeases)
    def on_message(self, node: str, message: RevokeCopies | RevocationAck | ReleaseLeases) -> None:
        if isinstance(message, RevokeCopies):
            for holder in filter(None, map(self.connected.get, message.holders)):
                holder.revoke(node, message)
        elif isinstance(message, ReleaseLeases):
            for replica in self._replicas.values():
                replica.leases.on_release(message.holder)
        elif message.group in self._replicas:
            self._replicas[message.group].leases.on_ack(message)
