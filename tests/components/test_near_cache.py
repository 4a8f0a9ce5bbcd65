"""Fuzzer for the client's near cache: every hit has the current version of its key.

Modeled leaders follow ``raftcache.cluster.replica.near_leases``, and write each key whenever the
protocol allows it. Messages are delayed and reordered.
"""

import json
import time
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random

from cachetools import Cache, LFUCache, LRUCache, TTLCache

from raftcache.client.near.cache import Copy, NearCache
from tests.components.cases import run_cases

GROUP_OF = {b"a": 0, b"b": 0, b"c": 0, b"d": 1}
KEYS = (*GROUP_OF,)
LEASE_MS = 500
TICK_MS = 125
"""Divides all times, which are therefore exact as floating-point seconds."""
CLOCK_WITH_SUSPEND = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


@dataclass
class Session:
    id: int
    until_ms: int = 0
    keys: set[bytes] = field(default_factory=set)
    revocations: dict[int, set[bytes]] = field(default_factory=dict)
    """The keys of each unacknowledged revocation."""

    def is_revoking(self, key: bytes) -> bool:
        return any(key in keys for keys in self.revocations.values())


class Fuzzer:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.ids = count(1)
        self.now_ms = self.suspended_ms = 0
        caches: list[Cache[bytes, Copy]] = [
            LRUCache(3),
            LFUCache(2),
            TTLCache(4, LEASE_MS / 2, lambda: self.now_ms),
        ]
        self.cache = NearCache(rng.choice(caches), self.clock_gettime)
        self.versions = dict.fromkeys(KEYS, 0)
        self.expires_at_ms: dict[bytes, int] = {}
        self.sessions: dict[int, Session] = {}
        """The current session of each group."""
        self.dropped: list[Session] = []
        self.in_transit: list[Callable[[], None]] = []

    def clock_gettime(self, clock: int) -> float:
        return (self.now_ms - (0 if clock == CLOCK_WITH_SUSPEND else self.suspended_ms)) / 1000

    def session_of(self, key: bytes) -> Session:
        return self.sessions.setdefault(GROUP_OF[key], Session(next(self.ids)))

    def read(self) -> None:
        self.in_transit.append(partial(self.serve, self.cache.begin_read(self.rng.choice(KEYS))))

    def serve(self, copy: Copy) -> None:
        key = copy.key
        session = self.session_of(copy.key)
        grant = None
        copy.version = self.versions[key]
        if not session.is_revoking(key):
            lease_ms = 0 if session.revocations else LEASE_MS
            ttl_ms = self.expires_at_ms[key] - self.now_ms if key in self.expires_at_ms else -1
            session.until_ms = max(session.until_ms, self.now_ms + lease_ms)
            session.keys.add(key)
            grant = b"%d %d %d" % (session.id, lease_ms, ttl_ms)
        self.in_transit.append(partial(self.cache.end_read, copy, grant))

    def revoke(self) -> None:
        keys = self.rng.sample(KEYS, self.rng.choice((1, 1, 2, len(KEYS))))
        number = next(self.ids)
        session = self.session_of(keys[0])
        session.revocations[number] = {*keys}
        listed = None if len(keys) == len(KEYS) else [b64encode(key).decode() for key in keys]

        def receive() -> None:
            reply = self.cache.receive(json.dumps({"revoke": number, "keys": listed}))
            session.keys -= session.revocations.pop(json.loads(reply or "")["ack"])

        self.in_transit.append(receive)

    def deliver(self) -> None:
        if self.in_transit:
            self.in_transit.pop(self.rng.randrange(len(self.in_transit)))()

    def wait(self) -> None:
        elapsed_ms = TICK_MS * self.rng.randint(1, 4)
        self.now_ms += elapsed_ms
        self.suspended_ms += self.rng.choice((0, elapsed_ms))

    def change_leader(self) -> None:
        if session := self.sessions.pop(GROUP_OF[self.rng.choice(KEYS)], None):
            self.dropped.append(session)

    def fork(self) -> None:
        """Continue as a child process, whose parent releases its leases."""
        self.cache.after_fork()
        self.sessions = {}
        self.dropped = []

    def may_write(self, key: bytes) -> bool:
        session = self.session_of(key)
        if key in session.keys and not session.is_revoking(key):
            return False  # even an expired lease can be renewed
        return not any(key in x.keys and self.now_ms < x.until_ms for x in (session, *self.dropped))

    def write_and_check(self, key: bytes) -> None:
        expired = key in self.expires_at_ms and self.expires_at_ms[key] <= self.now_ms
        if expired or self.may_write(key):
            self.versions[key] += 1
            self.expires_at_ms.pop(key, None)
            if self.rng.random() < 0.3:
                self.expires_at_ms[key] = self.now_ms + TICK_MS * self.rng.randint(1, 8)
        if self.rng.random() < 0.7 and (copy := self.cache.get(key)) is not None:
            assert copy.version == self.versions[key], f"stale hit on {key!r}"

    def run(self) -> None:
        weights = {
            self.read: 8,
            self.deliver: 18,
            self.revoke: 2,
            self.wait: 3,
            self.change_leader: 1,
            self.fork: 0.2,
        }
        for step in self.rng.choices([*weights], [*weights.values()], k=150):
            step()
            for key in KEYS:
                self.write_and_check(key)
        while self.in_transit:
            self.deliver()
        for key in KEYS:
            self.serve(copy := self.cache.begin_read(key))
            self.deliver()
            assert self.cache.get(key) is copy, "an undisturbed read was not cached"


def test_near_cache_returns_only_current_versions() -> None:
    run_cases(lambda rng: Fuzzer(rng).run(), 200)
