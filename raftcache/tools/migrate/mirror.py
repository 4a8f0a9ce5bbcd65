"""``Mirror``: makes a target equal to a source, keeps it so, and compares them.

It listens to changes first, and then reads. A key that has changed is read again at both sides and
written whole if they differ, so nothing depends on the order of changes, and all can be repeated.
Where changes may have been missed, a *sweep* does that for every key.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from hiredis import ReplyError

from raftcache.tools.formatting import counted
from raftcache.tools.migrate import values
from raftcache.tools.migrate.changes import Changes
from raftcache.tools.migrate.servers import (
    SCAN_COUNT,
    Command,
    RefusedError,
    Server,
    code_of,
    is_unknown,
)
from raftcache.tools.migrate.values import MISSING, Found, Stream, Unreadable, Value

BATCH_BYTES: Final = 8 * 1024**2
"""Values that are read at once; a larger one is read alone."""
USUAL_BYTES: Final = 32 * 1024
"""The size that a value is taken to have where ``MEMORY USAGE`` is forbidden."""
FULL: Final = 0.9
"""The part of the target's memory that may be filled: raftcache's groups are not equally full."""
KEY_BYTES: Final = 128
"""Memory that a key takes beside its name and its value."""
POLL_S: Final = 1.0
"""Shortest pause between two looks at what no change is heard of."""
REST: Final = 2
"""Such a look, and the copy of a large value, is repeated after so many times its duration."""
LAST_ROUNDS: Final = 6
LAST_PAUSE_S: Final = 0.3
"""After the comparison, keys that differ have so many rounds to turn out as changed at the source.
Together that is longer than a node of raftcache may keep a change to itself."""
MOST_SKEW_MS: Final = 1000

T = TypeVar("T")
Key = tuple[int, bytes]
"""A database, or ``LIBRARIES``, and a name."""
LIBRARIES: Final = -1


class StoppedError(Exception):
    """To go on would lose keys; the message says why, and what to do."""


class Batch(NamedTuple):
    """Keys of one database with their values at the source."""

    database: int
    names: list[bytes]
    found: list[Found]
    read_s: float


@dataclass(slots=True)
class Progress:
    """The state of the work, for people."""

    doing: str = ""
    """What is done to all keys now; empty while only changes are followed."""
    started: float = 0.0
    done: int = 0
    total: int = 0
    written_bytes: int = 0
    changed: int = 0
    """Keys that were written again since the first copy."""
    under_way: dict[bytes, float] = field(default_factory=dict)
    """Changes that are being copied, as in ``Changes.names``."""
    swept_from: float | None = None
    """Changes since then may be missing until the sweep that is under way has ended."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the comparison."""

    keys: int
    different: dict[Key, str]
    left_out: dict[Key, str]
    written: int
    """Keys that were written at the source meanwhile, and copied."""
    still_written: bool


class Mirror:
    """``only``: the one database to copy. ``say`` is told what people should know."""

    def __init__(
        self, source: Server, target: Server, only: int | None, say: Callable[[str], None]
    ) -> None:
        self.source, self.target, self._only, self._say = source, target, only, say
        self.changes, self.progress = Changes(source), Progress()
        self.left_out: dict[Key, str] = {}
        """Keys that cannot be copied, and why."""
        self.last_write = time.monotonic()
        """When a change of the source was last copied."""
        self._databases: set[int] = set()
        """Those that have had keys at either side."""
        self._source_keys = 0
        self._kept: set[Key] = set()
        """Keys of the target's own, which are not deleted."""
        self._streams: dict[Key, int] = {}
        """The fingerprint of each stream as it was last read."""
        self._resting: dict[bytes, float] = {}
        """Large values, and when each may be copied again."""
        self._written: set[Key] | None = None
        """During the last rounds, the keys that were written."""
        self._next_poll = 0.0
        self._round_began: float | None = None
        self._swaps: object = None
        self._restarts = source.restarts, target.restarts
        self._evicted: dict[str, int] = {}
        """The evictions of each process of the target when it was first asked."""
        self._skew_ms = abs(source.clock_ahead_ms - target.clock_ahead_ms)
        self._libraries_hidden = False

    # -- the steps, in their order

    async def check(self) -> None:
        """``RefusedError`` if the target is the source, or cannot be written."""
        if await self.source.identities() & await self.target.identities():
            raise RefusedError("the source and the target are the same, or one is a replica of it")
        if self.target.is_replica and len(self.target.masters) == 1:
            raise RefusedError(f"{self.target.name} is a replica; name its master")
        if self._skew_ms > MOST_SKEW_MS:
            self._say(
                f"The clocks of the two differ by {self._skew_ms / 1000:,.0f} s. Keys keep their"
                " expiry dates, so they expire that much earlier or later."
            )
        if self._only is not None and (await self.source.sizes()).keys() - {self._only}:
            self._say(f"Only database {self._only}, which the URL names; the source has others.")
        if self.source.product.startswith("Dragonfly") and not self.source.knows_field_dates:
            self._say("This Dragonfly has no HPEXPIRETIME: fields of hashes lose their expiry.")

    async def warn_of_memory(self) -> None:
        """Say so if the source takes more memory than the target has."""
        ours, theirs = await self.source.info("memory"), await self.target.info("memory")
        if not any(theirs):
            self._say("The target forbids INFO: if it evicts keys, only the comparison will tell.")
        needed = sum(int(info.get("used_memory_dataset", 0)) for info in ours)
        if 0 < (limit := sum(int(info.get("maxmemory", 0)) for info in theirs)) < needed:
            self._say(
                f"The target may be too small: the source's keys take {needed / 2**20:,.1f} MB, and"
                f" {self.target.name} has {limit / 2**20:,.1f} MB."
            )

    async def target_keys(self) -> int:
        """The number of keys and libraries that the target has."""
        sizes = self._chosen(await self.target.sizes())
        self._databases |= sizes.keys()
        return sum(sizes.values()) + len(await self._libraries(self.target) or ())

    async def keep_the_targets_own(self) -> None:
        """Never delete the keys and libraries that only the target has now."""
        for database in self._chosen(await self.target.sizes()):
            async for names in self._only_at_target(database):
                self._kept.update((database, name) for name in names)
        theirs = await self._libraries(self.source) or {}
        own = await self._libraries(self.target) or {}
        self._kept.update((LIBRARIES, name) for name in own.keys() - theirs.keys())

    async def copy(self, *, empty: bool) -> None:
        """Begin to listen, and copy all keys. ``empty``: the target has none."""
        await self.changes.refresh()
        self._swaps = await self._count_swaps()
        if self.changes.refusal:
            self._say(
                f"The source does not tell of changes ({self.changes.refusal.strip()}), so all"
                " keys are compared over and over."
            )
        await self._sweep("Copying", empty=empty)
        await self._copy_libraries()
        self.progress.changed, self.last_write = 0, time.monotonic()

    async def catch_up(self, *, wholly: bool = False) -> None:
        """Copy what has changed. Unless ``wholly``, what takes long may be left for later."""
        changes, now = self.changes, time.monotonic()
        self._round_began, polling = now, wholly or now >= self._next_poll
        if polling:
            await self.source.find_masters()
        await changes.refresh()
        if polling and self._swaps != (swaps := await self._count_swaps()):
            self._swaps = swaps
            changes.miss()
        if polling:
            await self._look_at_source()
        if changes.missed_since is not None and (polling or not changes.refusal):
            await self._sweep("Looking for changes")
        self._resting = {} if wholly else {k: at for k, at in self._resting.items() if at > now}
        if polling:
            started = time.monotonic()
            await self._poll_streams()
            await self._copy_libraries()
            ended = time.monotonic()
            self._next_poll = ended + max(POLL_S, REST * (ended - started))
        names = self.progress.under_way = changes.take(but=self._resting)
        if names:
            await self._look_at_source()  # they may be in a database that was empty until now
            for database in sorted(self._databases):
                await self._repair(self._batches(database, _in_pieces([*names])))
        self.progress.under_way, self._round_began = {}, None

    async def finish(self) -> Verdict:
        """Copy the last changes, and compare. From then on only keys that change at the source
        are written: clients may be using the target already."""
        self.changes.add([*self.target.repeated])
        await self.catch_up(wholly=True)
        self._say("The last changes are copied.")
        different = await self._differences("Comparing")
        keys, written = self.progress.done, set[Key]()
        for _ in range(LAST_ROUNDS):
            self._written = set()
            if self.changes.refusal:  # one sweep was enough: what differs has changed since
                self.changes.missed_since = None
                self.changes.add([name for _, name in different])
            await self.catch_up(wholly=True)
            written |= self._written
            different = await self._compare_again(different.keys() - self._written)
            if not different and not self._written:
                break
            await asyncio.sleep(LAST_PAUSE_S)
        return Verdict(keys, different, self.left_out, len(written), bool(self._written))

    async def compare(self) -> Verdict:
        """Compare, and write nothing."""
        different = await self._differences("Comparing")
        keys = self.progress.done
        return Verdict(keys, await self._compare_again(different), self.left_out, 0, False)

    def behind(self) -> tuple[int, float]:
        """The number of keys that are known to wait, and for how long the target may have lacked
        a change."""
        waiting = self.progress.under_way, self.changes.names
        times = [next(iter(names.values()), None) for names in waiting]
        times += self.changes.missed_since, self.progress.swept_from
        now = time.monotonic()
        if self._round_began and now - self._round_began > POLL_S:  # a side may hang
            times.append(self._round_began)
        return sum(map(len, waiting)), now - min(filter(None, times), default=now)

    # -- all keys

    def _chosen(self, sizes: dict[int, int]) -> dict[int, int]:
        return {number: size for number, size in sizes.items() if self._only in (None, number)}

    async def _look_at_source(self) -> None:
        sizes = self._chosen(await self.source.sizes())
        self._databases |= sizes.keys()
        self._check_restart(sum(sizes.values()))
        self._source_keys = sum(sizes.values())
        if self._restarts != (restarts := (self.source.restarts, self.target.restarts)):
            self._restarts = restarts
            self.changes.miss()

    def _check_restart(self, keys: int) -> None:
        if self.source.restarts != self._restarts[0] and 2 * keys < self._source_keys:
            raise StoppedError(
                f"the source was restarted, and has {keys:,} of its {self._source_keys:,} keys."
                " The target keeps what it has; --replace would make it equal to the source"
            )

    async def _begin(self, doing: str) -> None:
        await self._look_at_source()
        progress = self.progress
        progress.doing, progress.started = doing, time.monotonic()
        progress.done, progress.total = 0, self._source_keys

    async def _sweep(self, doing: str, *, empty: bool = False) -> None:
        changes, progress = self.changes, self.progress
        progress.swept_from, changes.missed_since, changes.names = changes.missed_since, None, {}
        if not changes.listening:
            changes.miss()
        await self._begin(doing)
        for database in sorted(self._databases):
            await self._repair(self._batches(database, self.source.scan(database)), empty=empty)
        done = progress.done
        for database in () if empty else self._chosen(await self.target.sizes()):
            await self._repair(self._batches(database, self._only_at_target(database)))
        for database, names in _by_database(self.left_out).items():
            async for piece in _in_pieces(names):
                for name in await self._missing(database, piece):
                    del self.left_out[database, name]
        progress.doing, progress.done, progress.swept_from = "", done, None

    async def _differences(self, doing: str) -> dict[Key, str]:
        await self._begin(doing)
        different: dict[Key, str] = {}
        for database in sorted(self._databases):
            async for batch in _ahead(self._batches(database, self.source.scan(database))):
                different |= await self._compared(batch)
                self.progress.done += len(batch.names)
        for database in self._chosen(await self.target.sizes()):
            async for batch in self._batches(database, self._only_at_target(database)):
                different |= await self._compared(batch)
        self.progress.doing = ""
        return different

    async def _compare_again(self, keys: Iterable[Key]) -> dict[Key, str]:
        different = {
            (LIBRARIES, name): "is not the same at the target"
            for name in await self._different_libraries()
        }
        for database, names in _by_database(keys).items():
            async for batch in self._batches(database, _in_pieces(names)):
                different |= await self._compared(batch)
        return {key: how for key, how in different.items() if key not in self.left_out}

    async def _missing(self, database: int, names: list[bytes]) -> list[bytes]:
        """The keys that the source says it lacks."""
        replies = await self.source.run(database, [(x, [("EXISTS", x)]) for x in names])
        return [name for name, (count,) in zip(names, replies, strict=True) if count == 0]

    async def _only_at_target(self, database: int) -> AsyncIterator[list[bytes]]:
        async for names in self.target.scan(database):
            yield await self._missing(database, names)

    # -- some keys

    async def _batches(
        self, database: int, pieces: AsyncIterator[list[bytes]]
    ) -> AsyncIterator[Batch]:
        """The source's values of these keys, at most ``BATCH_BYTES`` at a time."""
        async for names in pieces:
            jobs = [(name, [("TYPE", name), ("MEMORY", "USAGE", name)]) for name in names]
            replies = await self.source.run(database, jobs)
            sizes = [USUAL_BYTES if isinstance(x, ReplyError) else x or 0 for _, x in replies]
            start = total = 0
            for end, size in enumerate(sizes, 1):
                total += size
                if end == len(names) or total + sizes[end] > BATCH_BYTES:
                    started, kinds = time.monotonic(), [kind for kind, _ in replies[start:end]]
                    found = await values.read(self.source, database, names[start:end], kinds)
                    yield Batch(database, names[start:end], found, time.monotonic() - started)
                    start, total = end, 0

    async def _compared(self, batch: Batch) -> dict[Key, str]:
        """The keys of a batch that differ at the target, and how."""
        database, different = batch.database, {}
        kinds = [found.kind if isinstance(found, Value) else None for found in batch.found]
        theirs = await values.read(self.target, database, batch.names, kinds)
        now_ms = self.source.now_ms() + min(self._skew_ms, MOST_SKEW_MS) + 50
        exact = self.source.knows_dates and self.target.knows_dates
        for name, ours, other in zip(batch.names, batch.found, theirs, strict=True):
            if isinstance(ours, Unreadable):
                self.left_out[database, name] = ours.reason
            elif ours is not None or (database, name) not in self._kept:
                how = values.difference(ours, other, now_ms, 0 if exact else values.DATE_SLACK_MS)
                if how is not None:
                    different[database, name] = how
        return different

    async def _repair(self, batches: AsyncIterator[Batch], *, empty: bool = False) -> None:
        """Write the keys that differ. ``empty``: all do."""
        async for batch in _ahead(batches):
            started, database = time.monotonic(), batch.database
            different = None if empty else await self._compared(batch)
            if self.source.restarts != self._restarts[0]:
                self._check_restart(sum(self._chosen(await self.source.sizes()).values()))
            writes: dict[bytes, Value | None] = {}
            for name, found in zip(batch.names, batch.found, strict=True):
                key = database, name
                self._note(key, found)
                if isinstance(found, Unreadable):
                    self.left_out[key] = found.reason
                elif different is None or key in different:
                    writes[name] = found
                elif self.left_out:
                    self.left_out.pop(key, None)
            new = [x for x in writes if different is None or different[database, x] == MISSING]
            await self._write(database, writes, new)
            self.progress.done += len(batch.names)
            taken_s = batch.read_s + time.monotonic() - started
            if not empty and taken_s > POLL_S:
                due = time.monotonic() + REST * taken_s
                large = (x for x, found in writes.items() if values.is_large(found))
                self._resting.update(dict.fromkeys(large, due))

    def _note(self, key: Key, found: Found) -> None:
        if isinstance(found, Value) and isinstance(found.data, Stream):
            self._streams[key] = found.data.fingerprint
        elif self._streams:
            self._streams.pop(key, None)
        if self._kept and isinstance(found, Value):
            self._kept.discard(key)

    async def _write(
        self, database: int, writes: dict[bytes, Value | None], new: Iterable[bytes]
    ) -> None:
        """``new``: the keys that take memory in addition to all that the target has."""
        if not writes:
            return
        jobs = [(name, values.commands(name, value, self.target)) for name, value in writes.items()]
        sizes = {name: _bytes_of(commands) for name, commands in jobs}
        if any(value is not None for value in writes.values()):
            await self._check_room(sum(KEY_BYTES + sizes[name] for name in new))
        refused = {}
        for name, replies in zip(writes, await self.target.run(database, jobs), strict=True):
            errors = [reply for reply in replies if isinstance(reply, ReplyError)]
            if errors:
                refused[name] = errors[0]
            else:
                self._count((database, name))
        self.progress.written_bytes += sum(sizes.values())
        # No part of a value stays, nor an earlier one.
        await self.target.run(database, [(name, [("UNLINK", name)]) for name in refused])
        for name, error in refused.items():
            if code_of(error) == "OOM":
                raise self._too_small(f"it has no room for {shown((database, name))}")
            if code_of(error) == "NOPERM" and "command" in str(error):
                raise RefusedError(f"{self.target.name}: {error}")
            no_dates = is_unknown(error) and "hpexpireat" in str(error).lower()
            reason = "fields do not expire there" if no_dates else error
            self.left_out[database, name] = f"the target refuses it: {reason}"

    def _count(self, key: Key) -> None:
        """Note that a key was written."""
        self.left_out.pop(key, None)
        self.progress.changed += 1
        self.last_write = time.monotonic()
        if self._written is not None:
            self._written.add(key)

    # -- memory

    async def check_evictions(self) -> list[dict[str, str]]:
        """``StoppedError`` if the target has evicted keys. Returns ``INFO`` of its masters."""
        infos = await self.target.info("server", "memory", "stats")
        for info in infos:
            evicted = int(info.get("evicted_keys", 0))
            evicted -= self._evicted.setdefault(info.get("run_id", ""), evicted)
            if evicted > 0:
                raise self._too_small(f"it has evicted {counted(evicted, 'key')}")
        return infos

    async def _check_room(self, more_bytes: int) -> None:
        """``StoppedError`` if the target would evict keys for so many bytes more."""
        infos = await self.check_evictions()
        for info in infos:
            used, limit = int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))
            if limit and used + more_bytes / len(infos) > FULL * limit:
                state = f"{used / 2**20:,.1f} of {limit / 2**20:,.1f} MB are in use"
                raise self._too_small(f"{state}, and it would have to evict keys")

    def _too_small(self, reason: str) -> StoppedError:
        progress, setting = self.progress, "max_memory" if self.target.is_raftcache else "maxmemory"
        when = f" after {progress.done:,} of {progress.total:,} keys" if progress.doing else ""
        return StoppedError(
            f"the target is too small: {reason}{when}."
            f" Raise its {setting}, and go on with --replace"
        )

    # -- what no change is heard of

    async def _count_swaps(self) -> object:
        stats = await self.source.info("commandstats")
        return [x["cmdstat_swapdb"].partition(",")[0] for x in stats if "cmdstat_swapdb" in x]

    async def _poll_streams(self) -> None:
        """Note the streams whose consumer groups have changed."""
        for database, streams in _by_database(self._streams).items():
            async for names in _in_pieces([x for x in streams if x not in self.changes.names]):
                found = await values.fingerprints(self.source, database, names)
                pairs = zip(names, found, strict=True)
                self.changes.add([x for x, now in pairs if now != self._streams[database, x]])

    async def _libraries(self, server: Server) -> dict[bytes, bytes] | None:
        """The code of each library of functions. ``None``: it is not told, or not wanted."""
        if self._only is not None:
            return None
        listed = await server.ask(("FUNCTION", "LIST", "WITHCODE"))
        if isinstance(listed, ReplyError):
            if code_of(listed) == "NOPERM" and server is self.source and not self._libraries_hidden:
                self._libraries_hidden = True
                self._say(f"Functions, if the source has any, are not copied: {listed}")
            return None
        libraries = (dict(zip(each[::2], each[1::2], strict=True)) for each in listed)
        return {each[b"library_name"]: each[b"library_code"] for each in libraries}

    async def _different_libraries(self) -> dict[bytes, bytes | None]:
        """The source's code of the libraries that differ; those that it lacks are first."""
        ours = await self._libraries(self.source)
        if ours is None:
            return {}
        theirs = await self._libraries(self.target) or {}
        names = [
            name for name in theirs if name not in ours and (LIBRARIES, name) not in self._kept
        ]
        return {x: ours.get(x) for x in (*names, *ours) if ours.get(x) != theirs.get(x)}

    async def _copy_libraries(self) -> None:
        different = await self._different_libraries()
        for key in [x for x in self.left_out if x[0] == LIBRARIES and x[1] not in different]:
            del self.left_out[key]
        for name, code in different.items():
            words: Command = ("DELETE", name) if code is None else ("LOAD", "REPLACE", code)
            replies = await self.target.ask_masters(("FUNCTION", *words))
            if errors := [reply for reply in replies if isinstance(reply, ReplyError)]:
                self.left_out[LIBRARIES, name] = f"the target refuses it: {errors[0]}"
            else:
                self._count((LIBRARIES, name))


def shown(key: Key) -> str:
    """A key for people: ``'user:7'``, ``'user:7' in database 2``, ``the library 'tools'``."""
    database, name = key
    text = repr(name)[1:]
    if database == LIBRARIES:
        return f"the library {text}"
    return f"{text} in database {database}" if database else text


def _bytes_of(commands: Sequence[Command]) -> int:
    return sum(len(word) for command in commands for word in command if type(word) is bytes)


def _by_database(keys: Iterable[Key]) -> dict[int, list[bytes]]:
    names: dict[int, list[bytes]] = {}
    for database, name in keys:
        if database != LIBRARIES:
            names.setdefault(database, []).append(name)
    return names


async def _in_pieces(names: list[bytes]) -> AsyncIterator[list[bytes]]:
    for start in range(0, len(names), SCAN_COUNT):
        yield names[start : start + SCAN_COUNT]


async def _ahead(items: AsyncIterator[T]) -> AsyncIterator[T]:
    """The same items; the next one is fetched while one is worked on."""

    async def fetch() -> list[T]:
        with contextlib.suppress(StopAsyncIteration):
            return [await anext(items)]
        return []

    coming = asyncio.create_task(fetch())
    try:
        while fetched := await coming:
            coming = asyncio.create_task(fetch())
            yield fetched[0]
    finally:
        if not coming.cancel() and not coming.cancelled():
            coming.exception()  # nobody needs to hear of a second failure
