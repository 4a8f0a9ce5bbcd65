"""Continuous one-way synchronization of a target server with a source server.

Change tracking starts before the first key is read. A changed key is read again from both servers
and rewritten in full if the values differ. The result therefore does not depend on the order of
changes, and every step is idempotent. If changes may have been missed, a *sweep* applies the same
procedure to every key.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, NamedTuple

from hiredis import ReplyError

from raftcache.compat.redis.migrate import values
from raftcache.compat.redis.migrate.changes import ChangeTracker
from raftcache.compat.redis.migrate.servers import (
    SCAN_COUNT,
    Command,
    MigrationError,
    RedisServer,
    error_code,
)
from raftcache.compat.redis.migrate.values import (
    MISSING,
    ReadResult,
    RedisValue,
    Stream,
    Unreadable,
)
from raftcache.tools.formatting import pluralize

BATCH_BYTES: Final = 8 * 1024**2
"""Maximum total size of the values read in one batch. A larger value is read on its own."""
ASSUMED_VALUE_BYTES: Final = 32 * 1024
"""Assumed size of a value if ``MEMORY USAGE`` is not permitted."""
MAX_FILL_RATIO: Final = 0.9
"""Fraction of the target's memory to fill at most, since groups do not fill evenly."""
KEY_OVERHEAD_BYTES: Final = 128
"""Estimated memory overhead per key, in addition to its name and value."""
ELEMENT_COSTS: Final[dict[object, tuple[float, int]]] = {
    "HSET": (1.125, 5),
    "SADD": (1.125, 9),
    "RPUSH": (1.125, 5),
    "ZADD": (2.25, 16),
    "XADD": (1.125, 8),
    "XCLAIM": (2.25, 8),
}
"""For each command, a memory factor for its arguments' length and an overhead per argument."""
POLL_INTERVAL_S: Final = 1.0
"""Minimum interval between polls for changes that ``CLIENT TRACKING`` does not report."""
COOLDOWN_FACTOR: Final = 2
"""A poll or a large copy is repeated only after this multiple of its own duration."""
FINAL_ROUNDS: Final = 6
FINAL_ROUND_PAUSE_S: Final = 0.3
"""Together, the final rounds must outlast the maximum delay of an invalidation message."""
MAX_SKEW_MS: Final = 1000

Key = tuple[int, bytes]
"""A (database number, key name) pair, or (``LIBRARIES``, name) for a function library."""
LIBRARIES: Final = -1


class MigrationAbortedError(Exception):
    """The migration was aborted to avoid losing keys. The message gives the cause and remedy."""


class KeyBatch(NamedTuple):
    """Keys of one database, with their values on the source."""

    database: int
    names: list[bytes]
    found: list[ReadResult]
    read_s: float


@dataclass(slots=True)
class MigrationProgress:
    """Migration progress, for display."""

    phase: str = ""
    """Label of the current scan of all keys, or empty while only changes are being copied."""
    is_copied: bool = False
    """Whether the initial copy is complete. Until then, the replication lag is not meaningful."""
    started: float = 0.0
    done: int = 0
    total: int = 0
    written_bytes: int = 0
    changed: int = 0
    """Number of keys rewritten since the initial copy."""
    in_flight: dict[bytes, float] = field(default_factory=dict)
    """The keys being copied, each with the monotonic time of its first change."""
    swept_from: float | None = None
    """During a sweep, the monotonic time since which changes may have been missed."""


@dataclass(frozen=True, slots=True)
class ComparisonResult:
    keys: int
    different: dict[Key, str]
    skipped: dict[Key, str]
    written: int
    """Number of keys that were copied again because they changed during the comparison."""
    source_still_changing: bool


class Mirror:
    """Copies a source to a target, follows changes and verifies the copy.

    Args:
        only_database: The database to copy, or None for all databases.
        notify: Displays a message to the user.
    """

    def __init__(
        self,
        source: RedisServer,
        target: RedisServer,
        only_database: int | None,
        notify: Callable[[str], None],
    ) -> None:
        self.source = source
        self.target = target
        self._only_database = only_database
        self._notify = notify
        self.changes = ChangeTracker(source)
        self.progress = MigrationProgress()
        self.skipped: dict[Key, str] = {}
        """Keys that cannot be copied, with the reason for each."""
        self.last_write = time.monotonic()
        """Time of the last write to the target, on the monotonic clock."""
        self._databases: set[int] = set()
        """Databases that have contained keys on either server."""
        self._source_keys = 0
        self._preserved: set[Key] = set()
        """Target-only keys that the migration must not delete (see ``preserve_target_keys``)."""
        self._streams: dict[Key, int] = {}
        """Each stream's fingerprint when it was last read."""
        self._cooldowns: dict[bytes, float] = {}
        """The monotonic time until which each large key is not copied again."""
        self._written: set[Key] | None = None
        """Keys written in the current round of ``finish``, or None before the first one."""
        self._next_poll = 0.0
        self._round_started: float | None = None
        self._swaps: object = None
        self._restarts = source.restarts, target.restarts
        self._evicted: dict[str, int] = {}
        """The initial ``evicted_keys`` of each target server, by ``run_id``."""
        self._skew_ms = abs(source.clock_ahead_ms - target.clock_ahead_ms)
        self._libraries_hidden = False

    # -- migration steps, in order

    async def check(self) -> None:
        """Validate the source and the target, and warn about limitations.

        Raises:
            MigrationError: The target is the source or is not writable.
        """
        if await self.source.replication_ids() & await self.target.replication_ids():
            raise MigrationError(
                "the source and the target are the same server, or one is a replica of the other"
            )
        if self.target.is_replica and len(self.target.masters) == 1:
            raise MigrationError(f"{self.target.name} is a replica; specify its master instead")
        if self._skew_ms > MAX_SKEW_MS:
            self._notify(
                f"The source and target clocks differ by {self._skew_ms / 1000:,.0f} s."
                " Expiration times are copied unchanged, so keys will expire that much earlier"
                " or later."
            )
        if self._only_database is not None and (await self.source.sizes()).keys() - {
            self._only_database
        }:
            self._notify(
                f"Using only database {self._only_database}, as specified in the URL. The source"
                " has other databases."
            )
        if self.source.product.startswith("Dragonfly") and not self.source.supports_field_ttls:
            self._notify(
                "This Dragonfly version does not support HPEXPIRETIME. Hash field TTLs cannot be"
                " detected, so such fields are copied without their TTLs."
            )

    async def warn_if_target_too_small(self) -> None:
        """Warn if the source's dataset is larger than the target's memory limit."""
        source_infos = await self.source.info("memory")
        target_infos = await self.target.info("memory")
        if not any(target_infos):
            self._notify(
                "INFO is not permitted on the target. Evictions will be detected only by the"
                " final comparison."
            )
        needed = sum(int(info.get("used_memory_dataset", 0)) for info in source_infos)
        if 0 < (limit := sum(int(info.get("maxmemory", 0)) for info in target_infos)) < needed:
            self._notify(
                f"The target may be too small: the source dataset uses {needed / 2**20:,.1f} MB,"
                f" but {self.target.name} is limited to {limit / 2**20:,.1f} MB."
            )

    async def count_target_keys(self) -> int:
        """Return the number of keys on the target."""
        sizes = self._filter_databases(await self.target.sizes())
        self._databases |= sizes.keys()
        return sum(sizes.values())

    async def preserve_target_keys(self) -> None:
        """Protect the keys that currently exist only on the target from deletion."""
        for database in self._filter_databases(await self.target.sizes()):
            async for names in self._scan_target_only(database):
                self._preserved.update((database, name) for name in names)

    async def copy(self, *, empty: bool) -> None:
        """Start change tracking and copy all keys. An ``empty`` target needs no comparison."""
        await self.changes.refresh()
        self._swaps = await self._count_swaps()
        if self.changes.tracking_error:
            self._notify(
                "Change tracking is unavailable on the source"
                f" ({self.changes.tracking_error.strip()}). Falling back to repeated full"
                " comparisons."
            )
        await self._sweep("Copying", empty=empty)
        await self._report_libraries()
        self.progress.changed = 0
        self.last_write = time.monotonic()
        self.progress.is_copied = True

    async def catch_up(self, *, force: bool = False) -> None:
        """Copy the changed keys. Without ``force``, expensive steps may be postponed."""
        changes = self.changes
        now = time.monotonic()
        self._round_started = now
        polling = force or now >= self._next_poll
        if polling:
            await self.source.find_masters()
        await changes.refresh()
        if polling and self._swaps != (swaps := await self._count_swaps()):
            self._swaps = swaps
            changes.mark_missed()
        if polling:
            await self._refresh_source_state()
        if changes.missed_since is not None and (polling or not changes.tracking_error):
            await self._sweep("Scanning for changes")
        self._cooldowns = {} if force else {k: at for k, at in self._cooldowns.items() if at > now}
        if polling:
            started = time.monotonic()
            await self._poll_streams()
            await self._report_libraries()
            ended = time.monotonic()
            self._next_poll = ended + max(POLL_INTERVAL_S, COOLDOWN_FACTOR * (ended - started))
        names = self.progress.in_flight = changes.take(exclude=self._cooldowns)
        if names:
            await self._refresh_source_state()  # the keys may be in a previously empty database
            for database in sorted(self._databases):
                await self._repair(self._read_batches(database, _in_chunks([*names])))
        self.progress.in_flight = {}
        self._round_started = None

    async def finish(self) -> ComparisonResult:
        """Copy the remaining changes and compare the source with the target.

        Once the comparison has started, a differing key is rewritten only if it changes on the
        source, because clients may already be writing to the target.
        """
        self.changes.add([*self.target.retried_keys])
        await self.catch_up(force=True)
        self._notify("Final changes copied.")
        different = await self._find_differences()
        keys = self.progress.done
        written = set[Key]()
        for _ in range(FINAL_ROUNDS):
            self._written = set()
            if self.changes.tracking_error:
                # The full scan was complete, so any difference is a later change.
                self.changes.missed_since = None
                self.changes.add([name for _, name in different])
            await self.catch_up(force=True)
            written |= self._written
            different = await self._recheck(different.keys() - self._written)
            if not different and not self._written:
                break
            await asyncio.sleep(FINAL_ROUND_PAUSE_S)
        return ComparisonResult(keys, different, self.skipped, len(written), bool(self._written))

    async def compare(self) -> ComparisonResult:
        """Compare the source with the target without writing anything."""
        different = await self._find_differences()
        keys = self.progress.done
        await self._report_libraries()
        return ComparisonResult(keys, await self._recheck(different), self.skipped, 0, False)

    def lag(self) -> tuple[int, float]:
        """Return the number of keys left to copy, and an upper bound on the lag in seconds."""
        pending = self.progress.in_flight, self.changes.names
        times = [next(iter(names.values()), None) for names in pending]
        times += self.changes.missed_since, self.progress.swept_from
        now = time.monotonic()
        if self._round_started and now - self._round_started > POLL_INTERVAL_S:
            times.append(self._round_started)  # a server may be hung
        return sum(map(len, pending)), now - min(filter(None, times), default=now)

    # -- full scans

    def _filter_databases(self, sizes: dict[int, int]) -> dict[int, int]:
        return {
            number: size for number, size in sizes.items() if self._only_database in (None, number)
        }

    async def _refresh_source_state(self) -> None:
        sizes = self._filter_databases(await self.source.sizes())
        self._databases |= sizes.keys()
        self._check_restart(sum(sizes.values()))
        self._source_keys = sum(sizes.values())
        if self._restarts != (restarts := (self.source.restarts, self.target.restarts)):
            self._restarts = restarts
            self.changes.mark_missed()

    def _check_restart(self, keys: int) -> None:
        if self.source.restarts != self._restarts[0] and 2 * keys < self._source_keys:
            raise MigrationAbortedError(
                f"the source restarted and now has only {keys:,} of {self._source_keys:,} keys."
                " The data on the target was kept; use --replace to make it match the source"
            )

    async def _start_phase(self, phase: str) -> None:
        await self._refresh_source_state()
        progress = self.progress
        progress.phase = phase
        progress.started = time.monotonic()
        progress.done = 0
        progress.total = self._source_keys

    async def _sweep(self, phase: str, *, empty: bool = False) -> None:
        changes = self.changes
        progress = self.progress
        progress.swept_from = changes.missed_since
        changes.missed_since = None
        changes.names = {}
        if not changes.listening:
            changes.mark_missed()
        await self._start_phase(phase)
        for database in sorted(self._databases):
            await self._repair(
                self._read_batches(database, self.source.scan(database)), empty=empty
            )
        done = progress.done
        for database in () if empty else self._filter_databases(await self.target.sizes()):
            await self._repair(self._read_batches(database, self._scan_target_only(database)))
        for database, names in _by_database(self.skipped).items():
            async for chunk in _in_chunks(names):
                for name in await self._missing_on_source(database, chunk):
                    del self.skipped[database, name]
        progress.phase = ""
        progress.done = done
        progress.swept_from = None

    async def _find_differences(self) -> dict[Key, str]:
        await self._start_phase("Comparing")
        different: dict[Key, str] = {}
        for database in sorted(self._databases):
            async for batch in _prefetch(self._read_batches(database, self.source.scan(database))):
                different |= await self._compare_batch(batch)
                self.progress.done += len(batch.names)
        for database in self._filter_databases(await self.target.sizes()):
            async for batch in self._read_batches(database, self._scan_target_only(database)):
                different |= await self._compare_batch(batch)
        self.progress.phase = ""
        return different

    async def _recheck(self, keys: Iterable[Key]) -> dict[Key, str]:
        different: dict[Key, str] = {}
        for database, names in _by_database(keys).items():
            async for batch in self._read_batches(database, _in_chunks(names)):
                different |= await self._compare_batch(batch)
        return {key: difference for key, difference in different.items() if key not in self.skipped}

    async def _missing_on_source(self, database: int, names: list[bytes]) -> list[bytes]:
        replies = await self.source.run(database, [(x, [("EXISTS", x)]) for x in names])
        return [name for name, (count,) in zip(names, replies, strict=True) if count == 0]

    async def _scan_target_only(self, database: int) -> AsyncIterator[list[bytes]]:
        async for names in self.target.scan(database):
            yield await self._missing_on_source(database, names)

    # -- batches of keys

    async def _read_batches(
        self, database: int, chunks: AsyncIterator[list[bytes]]
    ) -> AsyncIterator[KeyBatch]:
        """Read the given keys from the source in batches of at most ``BATCH_BYTES``."""
        async for names in chunks:
            jobs = [(name, [("TYPE", name), ("MEMORY", "USAGE", name)]) for name in names]
            replies = await self.source.run(database, jobs)
            sizes = [
                ASSUMED_VALUE_BYTES if isinstance(x, ReplyError) else x or 0 for _, x in replies
            ]
            start = total = 0
            for end, size in enumerate(sizes, 1):
                total += size
                if end == len(names) or total + sizes[end] > BATCH_BYTES:
                    started = time.monotonic()
                    kinds = [kind for kind, _ in replies[start:end]]
                    found = await values.read(self.source, database, names[start:end], kinds)
                    yield KeyBatch(database, names[start:end], found, time.monotonic() - started)
                    start = end
                    total = 0

    async def _compare_batch(self, batch: KeyBatch, *, copying: bool = False) -> dict[Key, str]:
        """Return the keys of ``batch`` that differ on the target, each with a description."""
        database = batch.database
        different = {}
        kinds = [found.kind if isinstance(found, RedisValue) else None for found in batch.found]
        pairs = zip(batch.names, batch.found, strict=True)
        persistent = {name for name, x in pairs if type(x) is RedisValue and x.expires is None}
        target_values = await values.read(self.target, database, batch.names, kinds, persistent)
        now_ms = self.source.now_ms() + min(self._skew_ms, MAX_SKEW_MS) + 50
        exact = self.source.supports_expiretime and self.target.supports_expiretime
        # A leader change can postpone the end of a relative TTL, which tracking does not report.
        exact = exact and (copying or not self.source.is_raftcache)
        for name, source_value, target_value in zip(
            batch.names, batch.found, target_values, strict=True
        ):
            if isinstance(source_value, Unreadable):
                self.skipped[database, name] = source_value.reason
            elif source_value == target_value:
                continue
            elif source_value is not None or (database, name) not in self._preserved:
                difference = values.difference(
                    source_value, target_value, now_ms, 0 if exact else values.EXPIRY_TOLERANCE_MS
                )
                if difference is not None:
                    different[database, name] = difference
        return different

    async def _repair(self, batches: AsyncIterator[KeyBatch], *, empty: bool = False) -> None:
        """Write the keys that differ on the target, or all keys if it is ``empty``."""
        async for batch in _prefetch(batches):
            started = time.monotonic()
            database = batch.database
            different = None if empty else await self._compare_batch(batch, copying=True)
            if self.source.restarts != self._restarts[0]:
                self._check_restart(sum(self._filter_databases(await self.source.sizes()).values()))
            writes: dict[bytes, RedisValue | None] = {}
            for name, found in zip(batch.names, batch.found, strict=True):
                key = database, name
                self._record_source_value(key, found)
                if isinstance(found, Unreadable):
                    self.skipped[key] = found.reason
                elif different is None or key in different:
                    writes[name] = found
                elif self.skipped:
                    self.skipped.pop(key, None)
            new_keys = [x for x in writes if different is None or different[database, x] == MISSING]
            await self._write(database, writes, new_keys)
            await self._delete_hashes_with_field_ttls(batch)
            self.progress.done += len(batch.names)
            elapsed_s = batch.read_s + time.monotonic() - started
            if not empty and elapsed_s > POLL_INTERVAL_S:
                cooldown_end = time.monotonic() + COOLDOWN_FACTOR * elapsed_s
                large = (x for x, found in writes.items() if values.is_large(found))
                self._cooldowns.update(dict.fromkeys(large, cooldown_end))

    async def _delete_hashes_with_field_ttls(self, batch: KeyBatch) -> None:
        """Delete earlier copies of these hashes from the target, where no field would expire."""
        pairs = zip(batch.names, batch.found, strict=True)
        jobs = [(name, [("UNLINK", name)]) for name, found in pairs if found is values.FIELD_TTLS]
        await self.target.run(batch.database, jobs)

    def _record_source_value(self, key: Key, found: ReadResult) -> None:
        if isinstance(found, RedisValue) and isinstance(found.data, Stream):
            self._streams[key] = found.data.fingerprint
        elif self._streams:
            self._streams.pop(key, None)
        if self._preserved and isinstance(found, RedisValue):
            self._preserved.discard(key)

    async def _write(
        self, database: int, writes: dict[bytes, RedisValue | None], new_keys: Iterable[bytes]
    ) -> None:
        """Apply ``writes``, where None deletes a key. ``new_keys`` need additional memory."""
        if not writes:
            return
        jobs = [
            (name, values.write_commands(name, value, self.target))
            for name, value in writes.items()
        ]
        if any(value is not None for value in writes.values()):
            new = {*new_keys}
            creating = [command for name, commands in jobs if name in new for command in commands]
            await self._check_capacity(len(new) * KEY_OVERHEAD_BYTES + _stored_bytes(creating))
        rejected = {}
        for name, replies in zip(writes, await self.target.run(database, jobs), strict=True):
            if ReplyError in map(type, replies):
                rejected[name] = next(x for x in replies if isinstance(x, ReplyError))
            else:
                self._record_write((database, name))
        self.progress.written_bytes += _payload_bytes(x for _, commands in jobs for x in commands)
        # Delete rejected keys, so that neither a partial nor a stale value remains.
        await self.target.run(database, [(name, [("UNLINK", name)]) for name in rejected])
        for name, error in rejected.items():
            if error_code(error) == "OOM":
                raise self._capacity_error(
                    f"writing {format_key((database, name))} failed ({error})"
                )
            if error_code(error) == "NOPERM" and "command" in str(error):
                raise MigrationError(f"{self.target.name}: {error}")
            self.skipped[database, name] = f"rejected by the target: {error}"

    def _record_write(self, key: Key) -> None:
        self.skipped.pop(key, None)
        self.progress.changed += 1
        self.last_write = time.monotonic()
        if self._written is not None:
            self._written.add(key)

    # -- memory

    async def check_evictions(self) -> list[dict[str, str]]:
        """Return the ``INFO`` fields of each target master, after checking for evictions.

        Raises:
            MigrationAbortedError: The target has evicted keys since the first call.
        """
        infos = await self.target.info("server", "memory", "stats")
        for info in infos:
            evicted = int(info.get("evicted_keys", 0))
            evicted -= self._evicted.setdefault(info.get("run_id", ""), evicted)
            if evicted > 0:
                raise self._capacity_error(f"it evicted {pluralize(evicted, 'key')}")
        return infos

    async def _check_capacity(self, extra_bytes: int) -> None:
        """Raise ``MigrationAbortedError`` if writing ``extra_bytes`` would cause evictions."""
        infos = await self.check_evictions()
        for info in infos:
            used = int(info.get("used_memory", 0))
            limit = int(info.get("maxmemory", 0))
            if limit and used + extra_bytes / len(infos) > MAX_FILL_RATIO * limit:
                state = f"{used / 2**20:,.1f} of {limit / 2**20:,.1f} MB in use"
                raise self._capacity_error(f"{state}, and further writes would cause evictions")

    def _capacity_error(self, reason: str) -> MigrationAbortedError:
        progress = self.progress
        remedy = "Add memory to its nodes" if self.target.is_raftcache else "Raise its maxmemory"
        position = (
            f" (after {progress.done:,} of {progress.total:,} keys)" if progress.phase else ""
        )
        return MigrationAbortedError(
            f"the target is too small: {reason}{position}. {remedy} and run the command"
            " again with --replace"
        )

    # -- changes that tracking does not report

    async def _count_swaps(self) -> object:
        stats = await self.source.info("commandstats")
        return [x["cmdstat_swapdb"].partition(",")[0] for x in stats if "cmdstat_swapdb" in x]

    async def _poll_streams(self) -> None:
        """Queue the streams whose consumer groups changed, which tracking does not report."""
        for database, streams in _by_database(self._streams).items():
            async for names in _in_chunks([x for x in streams if x not in self.changes.names]):
                found = await values.fingerprints(self.source, database, names)
                pairs = zip(names, found, strict=True)
                self.changes.add([x for x, now in pairs if now != self._streams[database, x]])

    async def _report_libraries(self) -> None:
        """List the source's function libraries in ``skipped``."""
        if self.source.is_raftcache or self._libraries_hidden:
            return
        reply = await self.source.execute(("FUNCTION", "LIST"))
        if isinstance(reply, ReplyError):
            if error_code(reply) == "NOPERM":
                self._libraries_hidden = True
                self._notify(
                    f"Function libraries on the source, if any, will not be copied: {reply}"
                )
            return
        for key in [key for key in self.skipped if key[0] == LIBRARIES]:
            del self.skipped[key]
        for library in reply:
            name = library[library.index(b"library_name") + 1]
            self.skipped[LIBRARIES, name] = (
                "raftcache does not support Redis Functions; use EVAL, and remove the library from"
                " the source with FUNCTION DELETE"
            )


def format_key(key: Key) -> str:
    """Format a key as ``'user:7'``, ``'user:7' in database 2`` or ``library 'tools'``."""
    database, name = key
    text = repr(name)[1:]
    if database == LIBRARIES:
        return f"library {text}"
    return f"{text} in database {database}" if database else text


def _payload_bytes(commands: Iterable[Command]) -> int:
    return sum([len(arg) for arg in chain.from_iterable(commands) if type(arg) is bytes])


def _stored_bytes(commands: Sequence[Command]) -> int:
    """Estimate the memory that the arguments of ``commands`` use on the target."""
    size = 0.0
    for name, run in groupby(commands, itemgetter(0)):
        factor, overhead = ELEMENT_COSTS.get(name, (1, 0))
        alike = [*run]
        size += factor * _payload_bytes(alike) + overhead * (sum(map(len, alike)) - 2 * len(alike))
    return int(size)


def _by_database(keys: Iterable[Key]) -> dict[int, list[bytes]]:
    names: dict[int, list[bytes]] = {}
    for database, name in keys:
        if database != LIBRARIES:
            names.setdefault(database, []).append(name)
    return names


async def _in_chunks(names: list[bytes]) -> AsyncIterator[list[bytes]]:
    for start in range(0, len(names), SCAN_COUNT):
        yield names[start : start + SCAN_COUNT]


async def _prefetch[T](items: AsyncIterator[T]) -> AsyncIterator[T]:
    """Yield from ``items``, fetching the next item while the current one is processed."""

    async def fetch() -> list[T]:
        with contextlib.suppress(StopAsyncIteration):
            return [await anext(items)]
        return []

    pending = asyncio.create_task(fetch())
    try:
        while fetched := await pending:
            pending = asyncio.create_task(fetch())
            yield fetched[0]
    finally:
        if not pending.cancel() and not pending.cancelled():
            pending.exception()  # retrieve a secondary failure so that asyncio does not log it
