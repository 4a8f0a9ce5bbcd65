"""Logs that reach the production limits, which random operations on a few keys never do."""

from collections.abc import Iterator
from itertools import chain, product
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache import ops
from raftcache.cache.engine import (
    horizons,
    participant,
    records,
    reply_limit,
    sessions,
    state_machine,
    vote_receipts,
)
from raftcache.cache.keyspace import protection, refresh_leases, store
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.table import MAX_KEY_BYTES
from raftcache.cache.ops import Atomic, Delete, Get, Idempotent, Incr, Set
from raftcache.cache.result_views import DateRejection
from raftcache.cluster.metadata.users import UserTable
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from tests.formats.logs import Log
from tests.support.cache.overlay import call

KB: Final = 1024
MB: Final = 1024 * KB


def _around(*limits: int) -> list[int]:
    return [limit + offset for limit in limits for offset in (-1, 0, 1)]


def _keys(count: int, prefix: bytes = b"k") -> list[bytes]:
    return [b"%b%04d" % (prefix, number) for number in range(count)]


def _prepare(log: Log, txn: bytes, *parts: Any, **fields: Any) -> ops.Prepare:
    until_ms = log.machine.time_ms + 1000
    return replace(ops.Prepare(txn, ((0, until_ms),), until_ms, Atomic(parts)), **fields)


def _on_every_path(log: Log, op: Any) -> Iterator[tuple[Any, ...]]:
    """Yield ``op`` alone and in each wrapper, because C implements each of them separately."""
    name = b"%d" % len(log.steps)
    yield (op,)
    yield (Atomic((op,)),)
    yield (Idempotent(name, 1, op),) * 2
    yield _prepare(log, name, op), ops.Decide(name, 0, True), ops.Forget((name,))


def _single_keys() -> Iterator[Log]:
    """Apply each form of each operation to each kind of entry."""
    key = b"k"
    log = Log("single keys", idempotency_key_ttl_ms=0)
    setups: list[tuple[Any, ...]] = [
        (),
        (ops.TakeRefreshLease(key, 0, 50),),
        (Set(key, b"5", 0, 3),),
        (Set(key, b"-1", 9, 3), ops.Expire(key, 50)),
        (ops.Restore(key, records.encode_page([records.SetRecord(key, 0, 1, 0, [b"a"])])),),
    ]
    forms: list[Any] = [
        *(Set(key, b"7", 50), Set(key, b"7", keep_ttl=True, get=True), Delete(key)),
        *(Incr(key, ttl_ms=7), ops.Append(key, b"1", 2), ops.Rewrite(key, subtract=5)),
        *(ops.Expire(key, ttl_ms) for ttl_ms in (0, *_around(50))),
    ]
    for setup, form in product(setups, forms):
        series: list[Any] = []
        for match, atomic in product((None, *ops.Match), (False, True)):
            version = log.machine.cache.table.version + len(series)
            condition = None if match is None else ops.Condition(match, (version + 2,), b"5")
            op = replace(form, condition=condition)
            series += Delete(key), ops.RaiseVersion(version + 1), *setup
            series += Atomic((op,)) if atomic else op, Get(key)
            series.append(ops.TakeRefreshLease(key, 1, 1))  # reveals the lease
        log.write(*series)
    numbers = [b"%d" % each for each in _around(ops.INT64_MIN, 0, ops.INT64_MAX)]
    for value in *numbers, b"", b"-", b"-0", b"+1", b"01", b" 1", b"1 ", b"1_0", b"1.0":
        changes = *(Incr(key, by) for by in _around(0)), ops.Rewrite(key, subtract=1)
        log.write(*chain(*((Set(key, value), op, Get(key)) for op in changes)))
    for value, by, bound in product(numbers, _around(0), (ops.INT64_MIN, 0, ops.INT64_MAX)):
        log.write(Set(key, value), Incr(key, by, bound=bound), Get(key))
    for flags in _around(0, 0xFFFF, ops.STALE, ops.PLACEHOLDER):
        log.write(Set(key, b"", 0, flags), ops.Rewrite(key, None, b"ab", 2, stale=True), Get(key))
    for ms in _around(0, log.now_us // 1000, ops.MAX_TTL_MS, ops.INT64_MAX):
        for op in (
            *(Set(key, b"", ms), Set(key, b"", at_ms=ms), Incr(b"new", ttl_ms=ms)),
            *(
                ops.Expire(key, ms),
                ops.Expire(key, 0, at_ms=ms),
                ops.TakeRefreshLease(b"new", 0, ms),
            ),
            ops.Restore(key, records.encode_page([records.StringRecord(key, ms, b"")])),
        ):
            log.write(Set(key, b"1"), Delete(b"new"), op)
    date = log.now_us // 1000 + 500
    for match, at_ms in product((ops.Match.LATER, ops.Match.SOONER), _around(date)):
        log.write(Set(key, b"", at_ms=date))
        log.origin_ms += 11
        log.write(ops.Expire(key, 0, ops.Condition(match), at_ms=at_ms), Get(key))
    for name in map(bytes, _around(MAX_KEY_BYTES)):
        log.write(Set(name, b""), Delete(name), Idempotent(name, 1, Incr(key)))
    log.write(ops.Eval(key, b""), call("lpop", key), call("llen", key), ops.Scan(0, 1))
    log.write(call("rpoplpush", key, key), ops.ReadUnchanged((key,), 0), ops.Peek(key))
    log.write(ops.Packed(key, Atomic(()), ()), ops.Adopt((0, 1)))
    receipt = ops.WriteReceipt(ops.Attempt(1, 2, 3, 4, 5), (6,), b"replies", 7)
    log.write(Incr(key), Incr(key), receipts=ops.encode_receipts([(1, ()), (1, (receipt,))]))
    yield log


def _metadata() -> Iterator[Log]:
    log = Log("users, settings and clocks")
    known = b""
    rng = Random(0)
    for length in 65, 64:
        log.configure(cluster_id="c" * length)
    for version in 2, 3:
        table = UserTable.create(version, 1, b"users")
        log.write(*(ops.WriteUsers(x, table.encode()) for x in (known[:-1], known, known)))
        log.write(ops.Clear())
        known = table.digest
    log.snapshot()
    for _ in range(150):
        policy = rng.choice([*RULES][:3])
        events = rng.choice(("", "KA", "Eg"))
        memory = rng.randrange(3) * MB
        configured = ops.Configure(
            MB, policy, 9, 9, rng.choice("ab"), events=events, configured_memory=memory
        )
        fields: Any = map(rng.choice, ((None, memory), ("", policy), (None, events)))
        log.write(rng.choice((configured, ops.ConfigOverride(*fields))))
    for count in range(63, 67):
        log.configure(no_evict_prefixes=(*_keys(count),))
        log.configure(near_cache_prefixes=(*_keys(count),))
    valid = log.machine.settings
    for name, limit in (
        *product(("budget_bytes", "share_bytes"), (ops.INT64_MAX,)),
        ("session_unit_bytes", sessions.MAX_UNIT_BYTES),
        *(("idempotency_key_ttl_ms", ops.MAX_TTL_MS), ("max_idempotency_keys", 2**32 - 1)),
    ):
        log.write(*(replace(valid, **{name: x}) for x in _around(0, limit)), valid)
    for shift_ms, sign in product(_around(state_machine.CLOCK_ORIGIN_SLACK_MS), (1, -1)):
        log.write(clock_origin_ms=log.machine.cache.clock_origin_ms + sign * shift_ms)
    log.configure(members=b"m", allocation=b"a", configured_memory=MB, share_bytes=MB, revision=9)
    log.write(ops.BoundClockOrigin(5), ops.Fence(1, 9), ops.ConfigOverride(MB))
    for step in range(10):  # the last arc is indivisible
        log.write(ops.Divide(), ops.Detach(1, divides_budget=step % 2 == 0))
    for limit in _around(ops.MAX_RAISED_VERSION, ops.MAX_TTL_MS, ops.MAX_TIME_MS):
        dated = Idempotent(sessions.CLIENT_PREFIX, min(1000 * limit, 2**62), Incr(b"k"))
        log.write(dated, now_ms=limit, clock_origin_ms=limit, min_version=limit)
    yield log


def _protection() -> Iterator[Log]:
    names = *protection.BUILT_IN_PREFIXES, *protection.BUILT_IN_NAMES, b"keep:"
    for policy in "cache-lru", "allkeys-lru", "volatile-lru":
        log = Log(f"protection, {policy}", policy=policy, no_evict_prefixes=(b"keep:",))
        for prefix, ttl_ms in (b"", 0), (b"\0dbf:", 50):
            similar = chain(*((x, x[:-1], x + b"x", b"x" + x, x.swapcase()) for x in names))
            log.write(*(Set(prefix + name, b"", ttl_ms) for name in similar))
        log.write(_prepare(log, b"t", Set(b"lock:new", b""), Set(b"other", b"")))
        log.write(ops.Clear(keep_locks=True), ops.Decide(b"t", 0, True))
        yield log
    for policy in "noeviction", "allkeys-lru":
        log = Log(f"exact fit, {policy}", policy=policy, budget_bytes=640)
        whole = 640 - store.ENTRY_BYTES - 1
        half = whole - 320
        for value in map(bytes, _around(half, whole)):
            page = records.encode_page([records.StringRecord(b"k", 0, value)])
            writes = Set(b"k", value), ops.SetMany(((b"k", value),)), ops.Restore(b"k", page)
            appends = ops.Append(b"k", value, MB), ops.Append(b"a", value[half:], MB)
            for op in *writes, *appends, ops.Restore(b"k", page, evict=True):
                for path in _on_every_path(log, op):
                    log.write(Delete(b"k"), Set(b"a", bytes(half)), *path)
        for length in _around(1 + 640 // store.RENAME_SLACK_DIVISOR):
            log.write(ops.Clear(), Set(b"a", bytes(half)), Set(b"b", bytes(half)))
            log.write(ops.Move(b"b", bytes(length)))
            log.write(*(Set(b"a", bytes(size)) for size in reversed(_around(half))))
        yield log


def _eviction() -> Iterator[Log]:
    for policy in "allkeys-lru", "allkeys-s3fifo":
        # Entries of 120 bytes fill S3-FIFO's small queue exactly.
        log = Log(f"popular keys, {policy}", policy=policy, budget_bytes=6000)
        rng = Random(policy)
        keys = _keys(150)
        for step in range(150):
            drawn = rng.choices(keys, [1 / (3 + rank) for rank in range(150)], k=30)
            size = 7 if step < 80 else rng.choice((1, 7, 40, 700))
            writes = [Set(key, bytes(size), rng.choice((50, 60))) for key in drawn[:8]]
            log.write(*writes[:4], Atomic((*writes[4:], Get(drawn[8]))), touched=(*drawn[9:],))
        log.read(*keys[:20])
        yield log

        log = Log(f"large cache, {policy}", policy=policy, budget_bytes=300_000)
        keys = _keys(4000)
        log.write(*(Set(key, b"", 50) for key in keys))
        log.snapshot()
        writes = [Set(key, bytes(40), 60) for key in keys[::400]]
        log.write(replace(log.machine.settings, budget_bytes=20_000), *writes, Get(keys[-1]))
        for path in _on_every_path(log, Incr(b"new", ttl_ms=9)):
            log.write(*path)
        yield log

    log = Log("policy changes", budget_bytes=500_000)
    keys = _keys(4000)
    log.write(*(Set(key, b"", index % 3 * 50) for index, key in enumerate(keys)))
    for policy in "volatile-lru", "allkeys-s3fifo":
        change = replace(log.machine.settings, policy=policy)
        log.write(
            change, Set(keys[-1], bytes(70_000)), Get(keys[-2]), Delete(keys[-3]), ops.Divide()
        )
        log.snapshot()
    for key in keys[::700]:
        log.write(Set(key, bytes(20_000)), touched=(*keys[::300],))
    log.configure(near_cache_prefixes=(b"k",), budget_bytes=100_000)
    for key in keys[::700]:
        log.write(Set(key, b""), touched=(*keys[::30],))
    yield log

    for size in 0, 5000, 50_000:  # the write must first classify entries
        log = Log(f"policy change with a lower budget, {size}")
        log.write(*(Set(key, b"") for key in keys[:2000]))
        change = replace(log.machine.settings, policy="allkeys-s3fifo", budget_bytes=100_000)
        log.write(change, Set(keys[-2001], bytes(size)))
        yield log

    log = Log("headroom", budget_bytes=3400, near_cache_prefixes=(b"k",))
    for size in *range(2975, 2990), 3150, 3280:
        log.write(ops.Clear(), Set(b"a", b""), Set(b"k", bytes(size)))
    page = records.encode_page([records.StringRecord(b"k", 0, bytes(3280))])
    for policy in "allkeys-lru", "noeviction":
        log.write(ops.Clear(), ops.ConfigOverride(policy=policy), ops.Restore(b"k", page))
    yield log

    log = Log("lease reads", budget_bytes=3400)
    for lease_reads in True, False, True:
        log.configure(lease_reads=lease_reads)
        log.write(*(Set(key, bytes(100)) for key in keys[:40]))
        log.snapshot()
        log.write(ops.Evict((*keys[:5],), log.machine.cache.table.version))
    yield log

    log = Log("ghosts of a large budget", policy="cache-s3fifo", budget_bytes=2 * MB)
    log.write(Set(b"session", bytes(2 * MB - 200_000)), *(Set(key, b"") for key in keys))
    yield log


def _expiration() -> Iterator[Log]:
    log = Log("mass expiration")
    keys = _keys(4000)
    Random(0).shuffle(keys)
    log.write(*(Set(key, b"1", 9 + (key[-1] % 8 > 0)) for key in keys))
    log.wait_around(9)
    log.snapshot()
    forms = Incr, Get, Delete, lambda key: Set(key, b"", keep_ttl=True), lambda key: Set(key, b"")
    for form in forms:
        for index in range(4):  # on keys that have expired, but are still stored
            log.write(*[*_on_every_path(log, form(keys.pop()))][index])
    log.read(*sorted(keys)[-10:])
    log.write_effects(call("rpush", max(keys), b"a"))
    log.write(Set(b"long", bytes(20_000)))
    yield log
    for count in _around(store.PURGES_PER_BATCH):
        log = Log(f"expiration of {count} keys")
        log.write(*(Set(key, b"1", 5) for key in _keys(count)))
        log.write(*(Get(key) for key in _keys(count)[-2:]), after_ms=5)
        yield log
    log = Log("expiration of large values")
    log.write(*(Set(key, bytes(16 * KB - store.ENTRY_BYTES - 5), 5) for key in _keys(200)))
    log.add("compare")
    log.wait_around(5)
    yield log


def _splits() -> Iterator[Log]:
    for budget in 0, 1, 2, *_around(9 * (store.ENTRY_BYTES + 5)):
        log = Log(f"split of {budget} bytes", policy="noeviction")
        log.write(*(Set(key, b"") for key in _keys(9)), ops.Divide())
        log.write(replace(log.machine.settings, budget_bytes=budget), ops.Detach(1))
        log.append(log.entry(Set(b"before Adopt", b""), ops.Adopt((0, 8), seed=1)), "adopt")
        yield log
    log = Log("split far above the budget")
    log.write(*(Set(key, b"") for key in _keys(2000)), ops.Divide())
    log.write(replace(log.machine.settings, budget_bytes=9000), Set(b"new", bytes(500)))
    yield log
    for policy, near, size in (
        ("cache-lru", (), 0),
        ("volatile-lru", (), 0),
        ("cache-s3fifo", (b"k", b"job"), 0),
        ("cache-s3fifo", (), 5000),
    ):
        log = Log(f"split, {policy}, {size} bytes", policy=policy, near_cache_prefixes=near)
        keys = _keys(600) + [x % n for x in (b"job:%d:a", b"a{%d}", b"lock:%d") for n in range(30)]
        log.write(*(Set(key, bytes(size), index % 3 * 4) for index, key in enumerate(keys)))
        log.configure(budget_bytes=log.machine.cache.table.used)
        log.write(ops.Divide(("job:*:",)), ops.Divide(), ops.Detach(1))
        for key in keys[::150]:
            log.write(Set(key, bytes(6000)), ops.Append(keys[-40], b"a", MB), after_ms=1)
        log.write(ops.ConfigOverride(policy="allkeys-lru"), touched=(*keys[::50],))
        log.snapshot()
        log.read(*keys[::100])
        while log.machine.cache.table.unclassified:
            log.write()
        log.write(replace(log.machine.settings, budget_bytes=30_001), ops.Detach(1))
        log.add("compare")
        log.follow_child()
        log.snapshot()
        log.write(ops.Divide(), ops.Clear(keep_locks=True), ops.Detach(1))
        yield log


def _sessions() -> Iterator[Log]:
    write = Incr(b"counter")
    for prefix, ahead_us in (
        (b"", 0),
        (sessions.CLIENT_PREFIX, sessions.CLIENT_AHEAD_US),
        (sessions.RESTORE_PREFIX, sessions.RESTORE_AHEAD_US),
    ):
        log = Log(f"session dates, {prefix!r}")
        for after_ms in 0, 10**6:
            log.write(after_ms=after_ms)
            spare_us = sessions.SPARE_OFFSET_US
            oldest_us = spare_us - 1000 * sessions.CLIENT_TTL_MS
            for offset in _around(0, ahead_us, oldest_us, spare_us + ahead_us):
                log.write(Idempotent(prefix + b"%d" % offset, log.now_us + offset, write))
        log.wait_around(sessions.CLIENT_TTL_MS)
        sent = list[Idempotent]()
        date = log.now_us
        for gap_us in (
            *_around(horizons.MIN_GAP_US),
            *(10**8 * n for n in (1, 5, 2, 2, 9, 1, 3) * 2),
        ):
            date += gap_us
            sent.append(Idempotent(prefix + b"ann 1 %d" % (len(sent) % 3), date, write))
            log.write(sent[-1], after_ms=(date - log.now_us) // 1000)
        log.snapshot()
        for shift_ms in 0, -(10**6), -(10**6), -(10**7), 10**7:
            log.origin_ms += shift_ms
            dates = _around(log.now_us, date - horizons.MARGIN_US, *(op.seq for op in sent))
            log.write(*sent, *(Idempotent(prefix + b"ann 1 %d" % x, x, write) for x in dates))
        yield log

        log = Log(f"session memory, {prefix!r}", share_bytes=MB // 2)
        log.write(after_ms=1)
        dates_of = {}
        for size in chain(*(range(limit - 12, limit) for limit in (232, KB, 8 * KB))):
            op = Idempotent(prefix + b"%d" % size, log.now_us, Delete(b"k", get=True))
            log.write(Set(b"k", bytes(size)), op, op, after_ms=1)
            dates_of[op.session] = op.seq
        log.write(*(replace(op, session=name, seq=date) for name, date in dates_of.items()))
        for share_bytes in MB // 2, 5 * MB:
            log.configure(share_bytes=share_bytes)
            names = enumerate(_keys(1300, prefix + b"%d" % share_bytes))
            log.write(*(Idempotent(name, log.now_us + n, write) for n, name in names), after_ms=9)
        for unit_bytes in 2 * sessions.MIN_UNIT_BYTES, sessions.MIN_UNIT_BYTES // 2, 1:
            log.configure(session_unit_bytes=unit_bytes)
            names = enumerate(_keys(1300, prefix + b"%d" % unit_bytes))
            log.write(*(Idempotent(name, log.now_us + n, write) for n, name in names), after_ms=9)
        log.snapshot()
        log.configure(max_idempotency_keys=3)
        for size in range(50, 66):
            log.write(Set(b"k", bytes(size)), replace(op, seq=log.now_us), after_ms=1)
        log.wait_around(sessions.CLIENT_TTL_MS)
        yield log

    for prefix in b"", sessions.CLIENT_PREFIX:  # records of 256 bytes reach the limit exactly
        log = Log(f"full session table, {prefix!r}", share_bytes=MB)
        log.write(Idempotent(prefix, log.now_us + 1, Delete(b"k")))
        padded = [
            x.ljust(256 - log.machine.sessions.used + len(prefix)) for x in _keys(520, prefix)
        ]
        log.write(after_ms=sessions.CLIENT_TTL_MS)
        log.write(*(Idempotent(name, log.now_us, Delete(b"k")) for name in padded))
        yield log

    log = Log("lower TTL of sessions", idempotency_key_ttl_ms=50)
    log.write(Idempotent(b"a", 1, write), Idempotent(b"b", 1, write))
    log.configure(idempotency_key_ttl_ms=5)
    log.write(Idempotent(b"a", 1, write), Idempotent(b"b", 2, write), Idempotent(b"c", 1, write))
    log.wait_around(50, Idempotent(b"c", 1, write))
    yield log

    log = Log("cluster time moves back", max_idempotency_keys=0)
    started_ms = log.origin_ms
    tolerance_ms = (sessions.CLIENT_AHEAD_US + horizons.MARGIN_US) // 1000
    for back_ms in _around(100, tolerance_ms, horizons.MIN_GAP_US // 1000):
        log.write(clock_origin_ms=started_ms)
        log.origin_ms = started_ms - back_ms
        op = Idempotent(sessions.CLIENT_PREFIX + b"%d " % back_ms, log.now_us + 1, write)
        for _ in range(3):
            op = replace(op, seq=DateRejection(log.write(op)[0]).offered_us)
    yield log

    log = Log("sessions of many users")
    users = _keys(horizons.MAX_USERS + 3, sessions.CLIENT_PREFIX)
    sent = [Idempotent(x + b" ", log.now_us + 2 * n, write) for n, x in enumerate(users, 1)]
    log.write(sent[0], replace(sent[0], seq=sent[0].seq + sessions.SPARE_OFFSET_US), *sent[1:])
    log.write(ops.Divide())
    log.write(ops.Detach(1))
    log.follow_child()
    late = [Idempotent(sessions.CLIENT_PREFIX, log.now_us + n, write) for n in range(12)]
    log.write(replace(log.machine.settings, max_idempotency_keys=1), *late)
    yield log


def _leases() -> Iterator[Log]:
    log = Log("refresh leases")
    take = ops.TakeRefreshLease
    for owner, other in product(range(3), repeat=2):
        token = log.machine.cache.table.version + 1
        log.write(take(b"k", 0, 5, owner), take(b"k", 0, 9, other))
        log.write(ops.ReleaseRefreshLease(b"k", token + owner, other))
        log.wait_around(5, take(b"k", 0, 1))
        log.write(take(b"first", 0, 50), after_ms=1)
    version = log.write(Set(b"k", b"", 1))[0].version
    log.write(*(take(b"k", each, 5) for each in _around(version)), after_ms=1)
    log.write(take(b"a" * 300, 0, 5), take(b"\0db1:a", 0, 5))
    for length in 256, 255, 0:
        log.write(ops.RevokeRefreshLeases(b"a" * length))
    log.write(*(take(key, 0, 5) for key in _keys(refresh_leases.MAX_LEASES + 1)))
    log.write(take(b"short", 0, 1))
    log.write(take(b"short", 0, 1), after_ms=1)  # replaces an expired lease in a full table
    log.wait_around(4)
    yield log

    log = Log("attempts")
    for begun, stepping in product(range(3), repeat=2):
        log.write(Set(b"k", b""), ops.RevokeRefreshLeases(b"k", ops.DeletionAttempt(b"a", begun)))
        log.write(ops.DeleteMany((b"k",), ops.DeletionAttempt(b"a", stepping)))
        log.write(ops.RevokeRefreshLeases(b"k", ops.DeletionAttempt(b"a", stepping)))
    yield log


def _transactions() -> Iterator[Log]:
    log = Log("votes")
    for ms in _around(0, participant.MAX_AHEAD_MS):
        name = b"%d" % ms
        log.write(_prepare(log, name, Incr(name), until_ms=ms, hold_ms=ms))
        log.write(ops.QueryVote(b"q" + name, ms), ops.Decide(b"d" + name, ms, False))
    log.wait_around(participant.MAX_AHEAD_MS)
    for index, (commit, stamps) in enumerate(product((True, False), (None, (5, 8)))):
        name = b"t%d" % index
        vote = _prepare(log, name, Set(name, b"", 2), stamps=stamps, session=(name, 1, bytes(16)))
        queries = vote, ops.QueryVote(name, vote.until_ms, with_result=True)
        for op in vote, Idempotent(name, 1, Incr(b"k")), ops.Decide(name, 0, commit):
            log.write(op, *queries[: index + 1], after_ms=1)
        log.write(ops.Forget((name,)), *queries, replace(vote, txn=b"again" + name))
    for after_ms in _around(2):
        name = b"e%d" % after_ms
        vote = _prepare(log, name, Delete(b"e"), Delete(b"t0"), Set(b"e", b"", 2))
        log.write(Set(b"e", b"old"), vote, ops.Forget((name,)), ops.QueryVote(name, 0))
        log.write(ops.Decide(name, 0, True), ops.Decide(name, 0, False), after_ms=after_ms)
    for used in _around(4, 10):
        name = b"l%d" % used
        part = Atomic((Get(b"v"), Get(b"v")), max_reply_bytes=10)
        vote = _prepare(log, name, part=part, reply_bytes=used)
        log.write(Set(b"v", b"abc"), vote, ops.Decide(name, 0, False))
    log.write(_prepare(log, b"r", Get(b"u")), _prepare(log, b"w", Incr(b"u"), unlocks=(b"r",)))
    log.write(*(ops.Fence(stamp, stamp) for stamp in _around(5, 8)))
    log.write(*(_prepare(log, b"s%d" % x, stamps=(x, 20)) for x in _around(9)))
    log.snapshot()
    log.wait_around(vote_receipts.RETENTION_MS)
    names = _keys(participant.MAX_PREPARED + 1)
    log.write(*(_prepare(log, name) for name in names))
    log.write(*(ops.Decide(name, 0, False) for name in names))
    yield log

    log = Log("large vote receipts")
    log.write(Set(b"k", bytes(MB)))
    for count in 1, 3, 5, 2:
        name = b"%d" % count
        vote = _prepare(log, name, *[Get(b"k")] * count, stamps=(count, count))
        log.write(vote, ops.Decide(name, 0, True), ops.Forget((name,)), vote)
    log.wait_around(vote_receipts.RECENT_MS)
    yield log


def _conditional_epochs() -> Iterator[Log]:
    log = Log("conditional epochs")
    exists = ops.Condition(ops.Match.EXISTS)
    log.write(_prepare(log, b"holder", Get(b"locked")), ops.TakeRefreshLease(b"leased", 0, 500))
    for index, rejected in enumerate((None, (), (0,), (0, 1, 5))):
        name = b"%d" % index
        members = [
            (Incr(b"a"), Get(b"missing")),
            (Set(b"b", name), ops.Check(b"a" + name, exists), Delete(b"c")),
            (Incr(b"locked"),),
            (Incr(b"leased"),),
            (Incr(b"retried"),),
            (ops.Inspect(b"d"), Incr(b"d")),
        ]
        shares: list[ops.Share] = []
        for number, member in enumerate(members):
            start = shares[-1].stop if shares else 0
            session = b"%b/%d" % (name * (number != 4), number), 0, bytes(16)
            shares.append(ops.Share(number, start, start + len(member), session))
        shares[-1] = replace(shares[-1], session=None, independent=True, watched=((b"d", 0),))
        part = Atomic((*chain(*members),), independent=True)
        vote = _prepare(log, name, part=part, shares=(*shares,), stamps=(1, 1))
        query = ops.QueryVote(name, vote.until_ms)
        log.write(vote, vote, query, replace(vote, txn=b"invalid" + name, shares=vote.shares[1:]))
        log.snapshot()
        log.write(ops.Decide(name, 0, True, rejected), query)
        log.write(ops.Forget((name,)), query, vote)
    yield log


def _work() -> Iterator[Log]:
    log = Log("work and replies")
    append = ops.Append(b"k", b"", 64 * MB)
    for size in _around(4 * KB, state_machine.MIN_EDIT_BYTES, reply_limit.SMALL_REPLY_BYTES):
        edit = replace(append, value=b"a")
        log.write(Set(b"k", bytes(size - store.ENTRY_BYTES)), Set(b"k", bytes(size)), edit)
        log.write(edit, edit, Get(b"k"), edit, ops.Count(), edit, Atomic((edit, Get(b"k"), edit)))
        log.write(Set(b"k", bytes(size)), ops.Expire(b"k", 0, get=True))
        for reads, limit in product((1, 2), (1, *_around(2 * size))):
            log.write(Atomic((*[Get(b"k")] * reads, Delete(b"a")), max_reply_bytes=limit))
    for count in _around(KB, 4 * KB):
        keys = _keys(count)
        log.write(ops.SetMany((*((key, b"") for key in keys),)), ops.DeleteMany((*keys,)))
    for count in _around(MAX_ATOMIC_OPERATIONS):
        log.write(Atomic((Get(b"a"),) * count), Atomic((ops.SetMany(((b"a", b""),) * count),)))
    log.write(Atomic((edit,) * 20))
    log.write(Set(b"k", bytes(MB)))
    for count in 64, 65:
        log.write(Atomic((*[ops.Move(b"k", b"copy", copy=True)] * count, append)))
    copy = ops.Move(b"k", b"copy", copy=True)
    for count in _around(16):
        log.write(Atomic((copy,) * count), Incr(b"n"), Atomic((Incr(b"n"),)), Incr(b"n"))
        log.write(Atomic((copy,) * count), Idempotent(b"s", count, Incr(b"n")))
    yield log


def conversions() -> Iterator[list[Any]]:
    """Yield series of commands that take the key ``k`` across the limits of an encoding."""
    forms: list[tuple[str, str, Any]] = [
        ("hset", "hdel", lambda name: (name, "v")),
        ("hset", "hdel", lambda name: (name[-4:], name)),
        ("sadd", "srem", lambda name: (name,)),
        ("sadd", "srem", lambda name: (int(name) - 9,)),
        ("zadd", "zrem", lambda name: (int(name) % 7 - 3, name)),
    ]
    for add, remove, element in forms:
        copy = ["sunionstore", "copy", "k"] if add == "sadd" else ["zunionstore", "copy", 1, "k"]
        yield [*chain(*(([add, "k", *element("1".zfill(x))], copy) for x in _around(64)))]
        for count in 128, 512:
            elements = [element(f"{number:04}") for number in range(count + 2)]
            yield [
                [add, "k", *chain(*elements[:-4])],
                *chain(*(([add, "k", *each], copy) * 2 for each in elements[-4:])),
                [add[0] + "scan", "k", 0],
                *([remove, "k", *each] for each in elements[:4]),
                *(["zremrangebyrank", "k", 1, last] for last in (9, -9)),
            ]
    for size in 500, 8 * KB - 20:
        yield [["rpush", "k", "a"], *(["lset", "k", 0, bytes(size + n)] for n in range(24))]
    for count, size in (210, 1), (70, 128), (20, 1000):
        yield [
            *(["xadd", "k", "*", "f", bytes(size)] for _ in range(count)),
            ["xtrim", "k", "MAXLEN", "~", count // 2],
            ["xadd", "k", "MAXLEN", "~", 3, "*", "f", "v"],
        ]
    for deleted in range(1, 5):
        read = ["xreadgroup", "GROUP", "g", "c", "COUNT", 1, "STREAMS", "k", ">"]
        yield [
            ["xgroup", "CREATE", "k", "g", 0, "MKSTREAM"],
            *(["xadd", "k", number, "f", "v"] for number in range(1, 5)),
            *(read, ["xdel", "k", deleted]),
            *[["xinfo", "GROUPS", "k"], read] * 4,
        ]
    yield [
        ["increx", "k", "BYINT", 5, "PX", 50],
        ["increx", "k", "BYINT", 5, "UBOUND", 7, "SATURATE", "PX", 90, "ENX"],
        *(["delifeq", "k", value] for value in (6, 7)),
        ["increx", "k", "LBOUND", 1],
        *(["delex", "k", option, 1] for option in ("IFNE", "IFEQ")),
    ]
    yield [["pfadd", "k", *range(start, start + 20)] for start in range(0, 2000, 20)]


def _collections() -> Iterator[Log]:
    log = Log("large collections")
    names = _keys(1500)
    log.write_effects(
        call("hset", b"hash", *chain(*zip(names, names, strict=True))),
        call("sadd", b"set", *names),
        call("sadd", b"numbers", *(b"%d" % number for number in range(512))),
        call("zadd", b"zset", *chain(*((name[-2:], name) for name in names))),
        call("rpush", b"list", *names * 3),
        call("rpush", b"long", *[bytes(32 * KB)] * 40),
        *(call("xadd", b"stream", b"*", b"f", name) for name in names[:250]),
        call("xgroup", b"CREATE", b"stream", b"g", b"0"),
        call("xreadgroup", b"GROUP", b"g", b"c", b"STREAMS", b"stream", b">"),
    )
    log.snapshot()
    log.write_effects(call("hdel", b"hash", *names[::3]), call("zrem", b"zset", *names[::7]))
    for key in b"hash", b"set", b"numbers", b"zset", b"list", b"long", b"stream":
        entry: Any = log.machine.cache.table.get(key)
        restores = [ops.Restore(b"k", x) for x in records.pages([(b"k", entry.value, 0, 0)])]
        log.write(
            restores[-1],
            Delete(b"k"),
            restores[-1],
            *restores,
            restores[-1],
            ops.Export(b"k"),
            ops.Expire(key, 9),
        )
    stream: Any = records.decode_page(restores[0].value)[0]
    for before, start in product((1, 0), (0, 1, 251)):  # repeated and misplaced rows
        part = replace(stream, before=before, rows=stream.rows[start:])
        log.write(ops.Restore(b"k", records.encode_page([part])))
    for count in _around(records.MAX_ROWS):
        rows = [records.ListRecord(b"k", 0, 0, 0, x) for x in ([], names[1:count], [b"a"])]
        restore = ops.Restore(b"k", records.encode_page(rows), whole=b"request")
        log.write(restore, Idempotent(b"s", 1, restore))
    log.write(ops.Restore(b"k", records.encode_page(rows[:1])))
    for transfer, index in (1, 1), (1, 0), (2, 1), (1, 2), (1, 1), (3, 0):
        log.write(ops.Stage(transfer, index), after_ms=9)
    log.write(Get(b"k"), ops.Effects(0, 0, None, 0, staged=(3, 2)))
    log.write(ops.Stage(4, 0, (ops.Change(b"staged", 0, 1),)))
    log.write(_prepare(log, b"t", part=ops.Effects(0, 1, None, 0, staged=(4, 1))))
    yield log


def _effects() -> Iterator[Log]:
    """Vary one field at a time of valid effects, which makes many outdated or malformed."""
    log = Log("effects", budget_bytes=1000, policy="noeviction")
    for prepared in False, True:
        for index in range(len(_varied_effects(log))):
            log.write(ops.Clear(), Set(b"p", b""), after_ms=2000)
            log.write(Set(b"old", b"", 1), Set(b"k", b"value", 50, 1))
            log.write(ops.TakeRefreshLease(b"k", log.machine.reader.read(b"k").version, 9))
            op = _varied_effects(log)[index]
            txn = b"%d" % index
            steps = _prepare(log, txn, part=op), ops.Decide(txn, 0, True), ops.Forget((txn,))
            log.write(*(steps if prepared else (op,)), after_ms=3)
    yield log


def _varied_effects(log: Log) -> list[ops.Effects]:
    version = log.machine.cache.table.version
    time_ms = log.machine.time_ms + 1
    unix_ms = time_ms + log.origin_ms
    change = ops.Change(b"k", version - 1, 1, b"new", 5)
    changes = [
        *(replace(change, before=x, source=b"k") for x in (0, *_around(version - 1))),
        *(replace(change, step=x) for x in range(4)),
        *(replace(change, token=x) for x in range(version - 1, version + 4)),
        *(replace(change, ttl_ms=x) for x in _around(ops.KEEP_TTL, ops.MAX_TTL_MS)),
        *(replace(change, ttl_ms=0, at_ms=x) for x in _around(0, unix_ms, ops.INT64_MAX)),
        *(replace(change, source=b"k", edits=((x, b"a"),)) for x in _around(0, 5)),
        *(replace(change, source=b"none"), replace(change, kind=2, splices=(b"",))),
        *(replace(change, keeps_lease=True), replace(change, source=b"k", kind=2)),
        *(replace(change, flags=x) for x in _around(2**32 - 1)),
        *(replace(change, value=bytes(x)) for x in (*_around(782, 797), 950)),
    ]
    op = ops.Effects(version, 2, time_ms, unix_ms, (change,))
    return [
        *(
            replace(op, changes=(x,), version=version - old, needs_memory=not old)
            for x in changes
            for old in (0, 1)
        ),
        *(replace(op, entries=x, unix_ms=ms) for x in range(4) for ms in _around(unix_ms)),
        *(replace(op, time_ms=x) for x in (None, -1, *_around(time_ms + 2))),
        replace(op, unix_ms=unix_ms - 20, changes=(replace(change, ttl_ms=0, at_ms=unix_ms + 9),)),
        *(replace(op, reads=((b"old", ~x),)) for x in _around(version - 2)),
        *(replace(op, leases=((b"k", x),)) for x in (0, version)),
        *(replace(op, steps=x) for x in _around(0, 2**32)),
    ]


def logs() -> Iterator[Log]:
    for scenario in (
        *(_single_keys, _metadata, _protection, _eviction, _expiration, _splits),
        *(_sessions, _leases, _transactions, _conditional_epochs, _work, _collections, _effects),
    ):
        yield from scenario()
