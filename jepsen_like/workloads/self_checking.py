"""RESP clients that use private keys and can therefore check their own replies.

``ScanClient`` repeatedly adds a key and scans the keyspace. Every key acknowledged before a scan
started exists throughout the scan, so the scan must return it.

``TtlClient`` reads remaining TTLs. A TTL must not be less than the initial TTL minus the elapsed
time, or the key would expire early. It must not be greater either, unless the leader has changed,
which can slightly set back the clock by which the group expires its keys.

``Filler`` writes large values that are never read, to force evictions in runs with little memory.
"""

import asyncio
import random
from contextlib import suppress
from itertools import count, islice
from typing import Any, Final

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.keys import KeyKind
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.waivers import waive

TIMEOUT_S: Final = REQUEST_TIMEOUT_S + 0.3
THINK_RANGE_S: Final = (0.02, 0.3)
MAX_PAGES_PER_SIZE: Final = 16
"""Pages after which a scan doubles its ``COUNT``, so that it finishes in a large keyspace."""
LARGE_PAGE: Final = 1000
"""A ``COUNT`` with which one call crosses several groups."""
TTL_MS: Final = (1_000, 20_000)
MAX_TTL_READS: Final = 6
DRIFT: Final = 0.1
"""The default ``max_clock_drift``, for which nodes allow when they estimate another's clock."""
MAX_CLOCK_RATE: Final = 1.02
"""No group clock runs faster than the fastest node's clock, so this bounds early expiration."""
SLACK_MS: Final = 2.0
"""Timing tolerance for the millisecond resolution of clocks."""
PROMPT_REPLY_S: Final = 0.05
"""A slower ``PTTL`` reply may be too high, because a slow node may lag behind the group clock."""
ELECTION_LAG_MS: Final = 1000.0
"""How much one election or restart may extend a TTL."""
RESTART_INTERVAL_S: Final = 5.0
"""Assumed time between the restarts of a group whose terms are not observable."""
MAX_CLOCK_LAG_MS: Final = 200.0
"""How much too high a TTL may be, because a follower's group clock lags behind the leader's.

This is about twice the longest heartbeat interval in any run.
"""
FILLER_KEYS: Final = 300
PROTECTED_FILLER_KEYS: Final = 20
FILLER_BYTES: Final = 8 * 1024
"""Mean size of the values that ``Filler`` writes."""
FILLER_PAUSE_S: Final = 0.05


class SelfCheckingClient:
    """A client that sends one request at a time to random nodes.

    Its keys start with ``prefix``, and are evictable only if ``evictable`` is set.
    """

    prefix = ""
    evictable = False

    def __init__(self, host: ClientHost, name: str = "") -> None:
        """Create a client. ``name`` distinguishes multiple clients of the same class."""
        self._host = host
        self._random: random.Random = host.make_rng(self.prefix + name)
        self._clients: dict[str, RespClient] = {}
        self._stopped = False
        names = (f"{self.prefix}{host.namespace}{name}{number}" for number in count())
        self._names = (name for name in names if host.evicts(name) is self.evictable)

    def start(self) -> None:
        self._host.spawn(self._run())

    def stop(self) -> None:
        """Stop issuing requests after the current one."""
        self._stopped = True

    async def _run(self) -> None:
        while not self._stopped:
            await self._pause()
            await self._step()
        for client in self._clients.values():
            await client.close()

    async def _step(self) -> None:
        raise NotImplementedError

    async def _pause(self) -> None:
        await self._host.think(self._random.uniform(*THINK_RANGE_S))

    async def _execute(self, *command: str) -> Any:
        """Return a random node's reply, or raise ``Rejected`` or ``OutcomeUnknown``."""
        node = self._random.choice(self._host.nodes)
        if node not in self._clients:
            self._clients[node] = self._host.resp(node)
        client = self._clients[node]
        with self._host.detect_hang(node, command[0]):
            (reply,) = await client.send([command], TIMEOUT_S)
        return client.check_reply(reply)


class ScanClient(SelfCheckingClient):
    """Repeatedly scans the keyspace and checks that no key is missed."""

    prefix = "iterations"

    def __init__(self, host: ClientHost, name: str = "") -> None:
        super().__init__(host, name)
        self._known: set[str] = set()

    async def _step(self) -> None:
        known = set(self._known)
        found = set[str]()
        cursor = "0"
        size = self._random.choice((1 + len(known) // self._random.randint(1, 6), LARGE_PAGE))
        pages = 0
        pages_per_size = min(max(1, len(known)), MAX_PAGES_PER_SIZE)
        while not self._stopped:
            try:
                cursor, page = await self._execute("SCAN", cursor, "COUNT", str(size))
            except Rejected, OutcomeUnknown:
                await self._pause()
                continue
            found.update(page)
            if (pages := pages + 1) % pages_per_size == 0:
                size *= 2
            if cursor == "0":
                self._check_scan(known, known - found)
                break
        with suppress(Rejected, OutcomeUnknown):
            await self._execute("SET", name := next(self._names), "v")
            self._known.add(name)

    def _check_scan(self, known: set[str], missing: set[str]) -> None:
        self._host.counts["scans"] += 1
        if missing:
            self._host.violation(
                "scan missed keys",
                f"{len(missing)} of {len(known)}: {sorted(missing)[:3]}",
            )


class TtlClient(SelfCheckingClient):
    """Sets one key at a time with a TTL, and checks that ``PTTL`` decreases at the right rate."""

    prefix = "times-left"

    def _term(self, key: str) -> object:
        """Return the key's group and its latest term, or None if clients cannot observe them."""
        del key
        return None

    def _max_extension_ms(self, key: str, term: object, age_s: float) -> float:
        """Return by how much the elections since ``term`` may have extended a TTL."""
        del key, term
        return ELECTION_LAG_MS * (1 + age_s // RESTART_INTERVAL_S)

    async def _step(self) -> None:
        key = next(self._names)
        ttl_ms = self._random.randint(*TTL_MS)
        began = self._host.time_s
        term = self._term(key)
        with suppress(Rejected, OutcomeUnknown):
            await self._execute("SET", key, "v", "PX", str(ttl_ms))
            set_at = self._host.time_s
            for _ in range(MAX_TTL_READS):
                await self._pause()
                if not await self._read(key, ttl_ms, began, set_at, term) or self._stopped:
                    return
                await asyncio.sleep(self._random.choice((0.1, 1.0, 3.0)))

    async def _read(
        self, key: str, ttl_ms: int, earliest: float, latest: float, term: object
    ) -> bool:
        """Check the remaining TTL of ``key``, and return whether the key still exists.

        The ``SET`` was sent at ``earliest``, in ``term`` if known, and acknowledged at ``latest``.
        """
        began = self._host.time_s
        remaining_ms = max(
            0, await self._execute("PTTL", key)
        )  # -2 means that the key does not exist
        now = self._host.time_s
        min_ms = ttl_ms - (now - earliest) * 1000 * MAX_CLOCK_RATE - SLACK_MS
        max_ms = ttl_ms - (began - latest) * 1000 * (1 - DRIFT) + MAX_CLOCK_LAG_MS
        stable = term is not None and self._term(key) == term and now - began < PROMPT_REPLY_S
        max_ms = max(max_ms, MAX_CLOCK_LAG_MS)
        if remaining_ms > max_ms and waive(self._host.counts, "group clock behind", not stable):
            max_ms += self._max_extension_ms(key, term, now - earliest)
            max_ms = min(max_ms, ttl_ms + SLACK_MS)  # the clock never precedes a log entry
        self._host.counts["TTL checks"] += 1
        if not min_ms <= remaining_ms <= max_ms:
            self._host.violation(
                "wrong TTL",
                f"{key} has a TTL of {remaining_ms} ms, expected {min_ms:.0f} to {max_ms:.0f}"
                f" (initially {ttl_ms})",
            )
        return remaining_ms > 0


class Filler(SelfCheckingClient):
    """A client that writes large values to force evictions on nodes with little memory."""

    prefix = "filler"
    evictable = True

    def __init__(self, host: ClientHost) -> None:
        super().__init__(host)
        self._keys = list(islice(self._names, FILLER_KEYS))
        self._last_key = self._keys[0]

    async def _step(self) -> None:
        if self._random.random() < 0.7:  # otherwise resize the most recent value
            self._last_key = self._random.choice(self._keys)
        key = self._last_key
        value = "x" * self._random.randint(0, 2 * FILLER_BYTES)
        extra_keys = self._random.sample(self._keys, self._random.choice((0, 0, 5)))
        with suppress(Rejected, OutcomeUnknown):
            await self._execute("SET", key, value)
            if extra_keys:
                await self._execute(
                    "MSET", *(part for each in extra_keys for part in (each, value))
                )
            if self._random.random() < 0.3:  # protected keys also use memory until deleted
                key = f"{KeyKind.PROTECTED.prefix}-{key}"
                await self._execute("SET", key, value)
                await self._execute("DEL", key)
            if self._random.random() < 0.1:
                # Only the cache-* policies protect these keys.
                name = self._random.choice(self._keys[:PROTECTED_FILLER_KEYS])
                await self._execute("SET", f"lock:{{{name}}}", "x")
                await self._execute("ZADD", f"jobs:{{{name}}}", "1", "x")

    async def _pause(self) -> None:
        await asyncio.sleep(self._random.expovariate(1.0 / FILLER_PAUSE_S))
