"""Workload for client-side caching of any key, checked against the history of that key.

A cached reply must be invalidated within the documented bound after the key's next change, whatever
its cause, and also while the client is blocked. In the default modes, the invalidation for a
client's own write must precede its next reply.
"""

import asyncio
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from jepsen_like.clients.resp import Args, Error, Null
from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.simulation.invariants.timeline import KeyState, Timeline
from jepsen_like.simulation.workloads.plain_values import plain, text
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.pubsub import POLL_INTERVAL_S, PushClient
from jepsen_like.workloads.self_checking import DRIFT
from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.table import Entry

MODES: Final = ("", "", "", "NOLOOP", "OPTIN", "OPTOUT", "BCAST", "BCAST PREFIX comm PREFIX track")
MAX_DEFERRAL_S: Final = 0.25
"""The documented time for which a node may delay an invalidation until after a reply."""
RECENT_CHANGES: Final = 60
"""Number of recent key changes from which a client selects the keys to read."""
PREFIX_BYTES: Final = 64
"""Number of leading bytes that a client reads from a long string."""
_READS: Final[dict[str, Args]] = {
    "string": (b"GET",),
    "list": (b"LRANGE", b"0", b"-1"),
    "set": (b"SMEMBERS",),
    "zset": (b"ZRANGE", b"0", b"-1"),
    "hash": (b"HVALS",),
    "stream": (b"XRANGE", b"-", b"+"),
}
_READ_SCRIPT: Final = b"return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
_PING: Final = (b"PING",)


class _Copy(NamedTuple):
    """A cached reply, whose request lasted from timeline position ``first`` to ``last``."""

    command: Args
    reply: Any
    first: int
    last: int


@dataclass(slots=True)
class _Cache:
    """The state of one tracking client."""

    mode: list[bytes]
    reader: PushConnection
    receiver: PushConnection
    """The connection that receives the invalidations."""
    copies: dict[bytes, _Copy] = field(default_factory=dict)
    requests: deque[tuple[Args, int, bool] | None] = field(default_factory=deque)
    """Per pending reply: the read to cache, its timeline position, and whether it is nested."""
    overtaken: set[bytes | None] = field(default_factory=set)
    """The keys that were invalidated since the last request was sent. None stands for all keys."""


def _kind(entry: Entry | None) -> str:
    return "string" if entry is None else getattr(entry.value, "name", "string")


def _matches(copy: _Copy, entry: Entry | None) -> bool:
    """Return whether ``copy`` has the elements that its command returns for ``entry``."""
    name = copy.command[0]
    reply = copy.reply
    if entry is None:
        return isinstance(reply, Null) or (name != b"GET" and not reply)
    if name == b"GETRANGE":
        return type(entry.value) is bytes and entry.value[:PREFIX_BYTES] == reply
    if name != _READS[_kind(entry)][0] or name == b"GET":
        return name == b"GET" and type(entry.value) is bytes and entry.value == reply
    kind, data = plain(entry.value)
    if kind == "stream":
        data = data["entries"]
        reply = [entry_id for entry_id, _ in reply]
    elif kind == "hash":
        data = data.values()
    return sorted(data) == sorted(map(text, reply))


class SimTrackingWorkload(PushClient):
    """Clients that cache recently changed keys with ``CLIENT TRACKING``, in all its modes."""

    prefix = "tracked"

    def __init__(self, target: SimTarget, timeline: Timeline) -> None:
        super().__init__(target)
        self._timeline = timeline
        self._own_key, self._empty_key = (next(self._names).encode() for _ in range(2))
        self._values = (b"%d" % number for number in count())
        self._caches: dict[PushConnection, _Cache] = {}

    def start(self) -> None:
        for _ in range(2):
            self._keep_connected(self._track, self._on_push)

    async def _track(self, reader: PushConnection) -> None:
        mode = self._random.choice(MODES).encode().split()
        cache = self._caches[reader] = _Cache(mode, reader, reader)
        try:
            options = mode
            if self._random.random() < 0.3:
                options = [*mode, b"REDIRECT", await self._open_receiver(cache)]
            else:
                await reader.execute((b"HELLO", b"3"))
            await reader.execute((b"CLIENT", b"TRACKING", b"ON", *options))
            reader.on_reply = partial(self._on_reply, cache)
            for _ in range(self._random.choice((8, 100))):
                if self._stopped:
                    break
                await self._read(cache)
                roll = self._random.random()
                if roll < 0.25:
                    await self._write(cache)
                await (self._block if roll > 0.85 else self._wait)(cache)
        finally:
            if cache.receiver is not reader:
                cache.receiver.abort()
            del self._caches[reader]

    async def _open_receiver(self, cache: _Cache) -> bytes:
        """Open the target connection of a ``REDIRECT``, and return its client ID."""
        receiver = PushConnection(cache.reader.node, partial(self._on_push, cache.reader))
        cache.receiver = await self._host.open(receiver, "resp")
        subscribe = b"SUBSCRIBE", b"__redis__:invalidate"
        client_id, _ = await receiver.execute((b"CLIENT", b"ID"), subscribe)
        return b"%d" % client_id

    def _on_push(self, reader: PushConnection, push: list[Any]) -> None:
        if (cache := self._caches.get(reader)) is None:
            return
        everything = isinstance(push[-1], Null)
        cache.overtaken.update([None] if everything else push[-1])
        for key in [*cache.copies] if everything else push[-1]:
            if cache.copies.pop(key, None) is not None and not everything:
                self._host.counts["cached keys invalidated"] += 1

    def _on_reply(self, cache: _Cache, reply: Any) -> None:
        request = cache.requests.popleft() if cache.requests else None
        if request is None or isinstance(reply, Error):
            return
        command, first, nested = request
        if isinstance(reply := reply[-1] if nested else reply, Error):
            return
        # On a separate connection, an invalidation can overtake the reply that it refers to.
        if cache.receiver is cache.reader or cache.overtaken.isdisjoint((command[1], None)):
            cache.copies[command[1]] = _Copy(command, reply, first, self._timeline.position)

    def _select_keys(self, cache: _Cache) -> list[bytes]:
        recent = dict.fromkeys(self._timeline.changed_keys[-RECENT_CHANGES:])
        prefixes = (*cache.mode[2::2],) or (b"",)
        keys = [
            key
            for key in recent
            if key not in cache.copies and key.startswith(prefixes) and not database_of(key)
        ]
        keys = self._random.sample(keys, min(len(keys), 6))
        return keys if self._own_key in (*keys, *cache.copies) else [*keys, self._own_key]

    async def _read(self, cache: _Cache) -> None:
        commands: list[Args] = []
        for key in self._select_keys(cache):
            entry = self._timeline.current(key)
            name, *args = _READS[_kind(entry)]
            if name == b"GET" and entry is not None and len(entry.value) > PREFIX_BYTES:
                name = b"GETRANGE"
                args = [b"0", b"%d" % (PREFIX_BYTES - 1)]
            read = name, key, *args
            sent = [(b"CLIENT", b"CACHING", b"YES")] * (b"OPTIN" in cache.mode) + self._wrap(read)
            nested = sent[-1] == (b"EXEC",)
            cache.requests += [None] * (len(sent) - 1) + [(read, self._timeline.position, nested)]
            commands += sent
        if b"OPTOUT" in cache.mode and self._random.random() < 0.5:
            # An untracked read affects neither an existing copy of its key nor later reads.
            sent = [(b"CLIENT", b"CACHING", b"NO"), *self._wrap((b"GET", self._own_key))]
            cache.requests += [None] * len(sent)
            commands += sent
        cache.overtaken.clear()
        cache.reader.send(*commands)
        for _ in commands:
            await cache.reader.reply()

    def _wrap(self, read: Args) -> list[Args]:
        """Return commands that execute ``read`` directly, in a script or in a transaction."""
        name, key, *args = read
        roll = self._random.random()
        if roll < 0.2:
            return [(b"MULTI",), read, (b"EXEC",)]
        if roll < 0.3:
            return [
                (self._random.choice((b"EVAL", b"EVAL_RO")), _READ_SCRIPT, b"1", key, name, *args)
            ]
        return [read]

    async def _write(self, cache: _Cache) -> None:
        key = self._own_key
        await cache.reader.execute((b"SET", key, next(self._values)))
        if b"NOLOOP" in cache.mode:
            cache.copies.pop(key, None)
        elif b"BCAST" not in cache.mode:
            await cache.receiver.execute(_PING)
            if key in cache.copies:
                self._host.violation("client cache misses own write", f"{cache.copies.pop(key)}")

    def _bound_s(self, cache: _Cache) -> float:
        setting = partial(self._host.duration_setting, cache.reader.node)
        return max(setting("readonly_staleness"), 4 * setting("heartbeat_interval")) * (1 + DRIFT)

    async def _wait(self, cache: _Cache) -> None:
        """Check the cache once the node has had time to send the invalidations that are due."""
        began = self._host.time_s
        await cache.receiver.execute(_PING)
        # The node was running when it replied. By its next reply, it has checked its clock.
        heartbeat_s = self._host.duration_setting(cache.reader.node, "heartbeat_interval")
        await asyncio.sleep(POLL_INTERVAL_S + heartbeat_s)
        await self._host.think(0.0)
        await cache.receiver.execute(_PING)
        if cache.receiver is not cache.reader:
            await cache.reader.execute(_PING)  # tracking ends with this connection
        self._check(cache, began - self._bound_s(cache))

    async def _block(self, cache: _Cache) -> None:
        """Block, if possible on a cached stream, and check the cache while blocked."""
        streams = [key for key, copy in cache.copies.items() if copy.command[0] == b"XRANGE"]
        key = self._random.choice(streams or [self._empty_key])
        began = self._host.time_s
        block_s = self._bound_s(cache) + MAX_DEFERRAL_S + 0.4
        ended = began + block_s * (1 - DRIFT) - POLL_INTERVAL_S
        reader = cache.reader
        on_reply = cache.reader.on_reply

        def check(reply: Any) -> None:
            timed_out = isinstance(reply, Null) and self._host.time_s >= ended
            if timed_out and self._host.is_healthy(reader.node, began):
                self._host.counts["client caches checked while blocked"] += 1
                self._check(cache, ended - self._bound_s(cache) - MAX_DEFERRAL_S * (1 + DRIFT))

        if cache.receiver is reader:
            reader.on_reply = check
        # No entry has a higher ID, so the command times out even if the stream grows.
        after = b"%d-0" % 2**63
        reader.send((b"XREAD", b"BLOCK", b"%d" % (1000 * block_s), b"STREAMS", key, after))
        await reader.reply()
        reader.on_reply = on_reply
        await self._wait(cache)

    def _check(self, cache: _Cache, before: float) -> None:
        """Report each cached reply whose key changed before the time ``before``."""
        self._host.counts["client cache entries checked"] += len(cache.copies)
        for key, copy in [*cache.copies.items()]:
            change = self._first_change(key, copy, before)
            if change is not None:
                del cache.copies[key]
                self._host.violation(
                    "client cache too stale",
                    f"a client of {cache.reader.node} with the options {cache.mode} still caches"
                    f" {copy!r:.200}; expected an invalidation, because entry {change.index} of"
                    f" group {change.group} changed the key at {change.installed_at:.3f} s",
                )

    def _first_change(self, key: bytes, copy: _Copy, before: float) -> KeyState | None:
        """Return the first change after the cached read, if it precedes the time ``before``."""
        states = self._timeline.during(key, copy.first, self._timeline.position)
        if all(state.installed_at >= before for state in states[1:]):
            return None
        candidates = [state for state in states if state.position <= copy.last]
        # If none matches, the read observed a state in the middle of a log entry.
        read = next((x for x in candidates[::-1] if _matches(copy, x.entry)), candidates[-1])
        later = (x for x in states if x.position > read.position and x.installed_at < before)
        return next(later, None)
