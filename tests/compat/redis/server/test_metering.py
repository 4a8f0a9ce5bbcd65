"""Every command on keys has bounded memory and work, even if it uses one long element many times.

The limits are lowered so that a few hundred repetitions exceed them. The nightly tier repeats each
argument thousands of times. ``test_budgets`` measures CPU time.
"""

import asyncio
import re
import tracemalloc
from collections.abc import AsyncIterator, Callable, Sequence
from operator import attrgetter
from typing import Any, Final

import pytest

from raftcache.cache import Machine
from raftcache.cache.engine import reader, staging, state_machine
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import PIPELINE_FULL
from raftcache.cache.types import runs
from raftcache.cache.types.meter import STEP_WORK
from raftcache.cluster.routing.router import Router
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.evaluation import execute
from raftcache.compat.redis.server.connection import Connection
from raftcache.compat.redis.server.server import RespServer
from raftcache.config.limits import Limits
from raftcache.server.acl import User
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command

CommandArgs = Sequence[str | bytes | int]

LONG: Final = b"x" * 2**17
WORK_BYTES: Final = 2**22
SETTINGS: Final = {
    "max_value_bytes": len(LONG),
    "max_work_bytes": WORK_BYTES,
    "max_work_steps": WORK_BYTES // STEP_WORK,
    "max_response_bytes": 2**19,
}
ENTRY_WORK: Final = 2**20
REPEATS: Final = 300
MAX_PEAK_BYTES: Final = 5 * WORK_BYTES
"""Memory limit, about 50% of the size of ``REPEATS`` copies of the long element."""
ARGUMENT_BYTES: Final = 1024
"""Memory that the server and the test client may use per argument sent."""
SHORT: Final = range(1, 41)
FILL: Final[dict[str, list[CommandArgs]]] = {
    "V": [("SET", LONG)],
    "P": [("PFADD", *SHORT)],
    "H": [("HSET", "f", LONG, *SHORT)],
    "L": [("RPUSH", LONG, *SHORT)],
    "S": [("SADD", LONG, *SHORT)],
    "Z": [("ZADD", 0, LONG, *(n for n in SHORT for _ in "sm"))],
    "G": [("GEOADD", 1, 1, LONG, *(arg for n in SHORT for arg in (1, 1, n)))],
    "X": [("XADD", "1-1", "f", LONG), *(("XADD", f"2-{n}", "f", n) for n in SHORT)],
}
"""Commands that create the keys, each with one long element among short ones. ``D`` is missing."""
CALLS: Final = """
    GET V, GETDEL V, GETEX V, GETSET V 1, SET V 1 GET, SETNX V 1, SETEX V 9 1, PSETEX V 9 1,
    STRLEN V, GETRANGE V 1 -1, SUBSTR V 1 -1, SETRANGE V 1 y, APPEND D y, INCR V, DECR V,
    INCRBY V 1, DECRBY V 1, INCRBYFLOAT V 1, INCREX V, DELIFEQ V 1, DELEX V IFEQ 1, MGET [V],
    MSET [D 1], MSETNX [V 1], LCS V V, GETBIT V 1, SETBIT V 1 0, BITCOUNT V, BITPOS V 1,
    BITOP OR D [V], BITFIELD V [GET u8 1], BITFIELD_RO V [GET u8 1],
    PFADD P [1], PFCOUNT [P], PFMERGE D [P],
    DEL [D], UNLINK [D], EXISTS [Z], TOUCH [Z], TYPE Z, TTL Z, PTTL Z, EXPIRETIME Z, PEXPIRETIME Z,
    EXPIRE Z 999, PEXPIRE Z 99999, EXPIREAT Z 9999999999, PEXPIREAT Z 9999999999999, PERSIST Z,
    COPY Z D REPLACE, RENAME Z D, RENAMENX Z D, MOVE Z 1, DUMP Z, RESTORE D 0 1, OBJECT ENCODING Z,
    SORT L BY nosort LIMIT 0 1 [GET #] STORE D, SORT L ALPHA LIMIT 40 1 [GET #],
    SORT_RO L BY nosort LIMIT 0 1 [GET #], SORT_RO L BY nosort LIMIT 0 1 [GET *],
    SORT L BY *->f LIMIT 40 1 [GET #] STORE D,
    HSET H [f 1], HMSET H [f 1], HSETNX H f 1, HDEL H [f], HINCRBY H f 1, HINCRBYFLOAT H f 1,
    HGET H f, HMGET H [f], HEXISTS H f, HSTRLEN H f, HLEN H, HGETALL H, HKEYS H, HVALS H,
    HSCAN H 0 COUNT 99, HRANDFIELD H -N WITHVALUES, HGETDEL H FIELDS N [f],
    HTTL H FIELDS N [f], HPTTL H FIELDS N [f], HEXPIRETIME H FIELDS N [f],
    HPEXPIRETIME H FIELDS N [f], HPERSIST H FIELDS N [f],
    LPUSH L [1], RPUSH L [1], LPUSHX L [1], RPUSHX L [1], LPOP L, RPOP L N, LMPOP N [L] LEFT,
    LMOVE L L LEFT LEFT, RPOPLPUSH L D, LLEN L, LINDEX L 0, LSET L 0 1, LRANGE L 0 -1, LTRIM L 0 9,
    LINSERT L AFTER 9 1, LREM L 0 1, LPOS L 9 [COUNT 0], BLPOP [L] 0.01, BRPOP [L] 0.01,
    BLMPOP 0.01 N [L] LEFT, BLMOVE L L LEFT LEFT 0.01, BRPOPLPUSH L L 0.01,
    SADD S [1], SREM S [1], SCARD S, SISMEMBER S 1, SMISMEMBER S [1], SMEMBERS S,
    SSCAN S 0 MATCH *y* COUNT 99, SRANDMEMBER S -N, SPOP S N, SMOVE S D 1, SINTER [S], SUNION [S],
    SDIFF S [D], SINTERSTORE D [S], SUNIONSTORE D [S], SDIFFSTORE D S [S], SINTERCARD N [S],
    ZADD Z [1 1], ZINCRBY Z 1 1, ZREM Z [1], ZCARD Z, ZSCORE Z 1, ZMSCORE Z [1], ZRANK Z 1,
    ZREVRANK Z 1, ZPOPMIN Z N, ZPOPMAX Z N, ZMPOP N [Z] MIN, BZPOPMIN [Z] 0.01, BZPOPMAX [Z] 0.01,
    BZMPOP 0.01 N [Z] MIN, ZRANDMEMBER Z -N, ZSCAN Z 0 MATCH *y* COUNT 99, ZRANGE Z 0 -1,
    ZREVRANGE Z 0 -1, ZRANGEBYSCORE Z 0 9, ZREVRANGEBYSCORE Z 9 0, ZRANGEBYLEX Z (a +,
    ZREVRANGEBYLEX Z + (a, ZRANGESTORE D Z 0 0, ZCOUNT Z 0 9, ZLEXCOUNT Z (a (z,
    ZREMRANGEBYRANK Z 1 -1, ZREMRANGEBYSCORE Z 0 0, ZREMRANGEBYLEX Z (y (z, ZUNION N [Z],
    ZINTER N [Z], ZDIFF N [Z], ZUNIONSTORE D N [Z], ZINTERSTORE D N [Z], ZDIFFSTORE D N [Z],
    ZINTERCARD N [Z],
    GEOADD G [1 1 1], GEOPOS G [1], GEOHASH G [1], GEODIST G 1 2, GEORADIUS G 1 1 9 km STORE D,
    GEORADIUS_RO G 1 1 9 km, GEORADIUSBYMEMBER G 1 9 km, GEORADIUSBYMEMBER_RO G 1 9 km,
    GEOSEARCH G FROMMEMBER 1 BYRADIUS 9 km, GEOSEARCHSTORE D G FROMMEMBER 1 BYRADIUS 9 km,
    XADD X * [f 1], XTRIM X MAXLEN 99, XDEL X [1-1], XSETID X 9-9, XLEN X, XRANGE X - +,
    XREVRANGE X + -, XREAD COUNT 1 STREAMS [X] [0], XREADGROUP GROUP g c STREAMS [X] [0],
    XGROUP SETID X g 0, XACK X g [1-1], XCLAIM X g c 0 [1-1] FORCE, XAUTOCLAIM X g c 0 0,
    XPENDING X g - + N, XINFO STREAM X FULL
"""
"""The commands under test. Arguments in brackets are repeated ``N`` times."""
LINES: Final = [" ".join(line.split()) for line in CALLS.split(",")]
SCRIPT: Final = "for i = 2, ARGV[1] + 1 do redis.pcall(unpack(ARGV, 2)) end"
MAX_SCRIPT_ARGUMENTS: Final = 4000
ROTATE: Final = ("RPOPLPUSH", "{a}l", "{a}l")


def expand_line(line: str, count: int, tag: str) -> list[str]:
    """Expand a line of ``CALLS``. ``tag`` is the hash tag of ``D``."""
    line = re.sub(r"\[(.*?)\]", lambda found: " ".join([found[1]] * count), line)
    names = {key: "{a}" + key for key in FILL} | {"D": tag + "D", "N": str(count)}
    return [(names | {"-N": str(-count)}).get(arg, arg) for arg in line.split()]


def max_repeats(line: str, max_arguments: int) -> int:
    """Return the largest ``N`` that the command in ``line`` accepts."""
    once, twice = (len(expand_line(line, count, "")) for count in (1, 2))
    limit = min(max_arguments, TABLE[line.split()[0].encode()].max_args)
    return (limit - once) // (twice - once) if twice > once else REPEATS


class Probe:
    """A client that runs commands and records the work of each log entry and read batch."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.work = 0
        """The maximum work of a single entry or batch, in bytes."""

    def record(self, method: Callable[..., Any], meter: str) -> Callable[..., Any]:
        def recorded(owner: Any, *args: Any) -> Any:
            result = method(owner, *args)
            self.work = max(self.work, attrgetter(meter)(owner).work)
            return result

        return recorded

    async def fill(self) -> None:
        for key, commands in FILL.items():
            await self.wire.pipeline(*((name, "{a}full" + key, *rest) for name, *rest in commands))
        await self.wire.call("XGROUP", "CREATE", "{a}fullX", "g", 0)
        await self.wire.call(
            "XREADGROUP", "GROUP", "g", "c", "COUNT", 1, "STREAMS", "{a}fullX", ">"
        )

    async def restore(self, line: str, tag: str) -> None:
        used = [key for key in FILL if key in re.findall(r"\w+", line)]
        copies = [("COPY", "{a}full" + key, "{a}" + key, "REPLACE") for key in used]
        await self.wire.pipeline(*copies, ("DEL", tag + "D"))

    async def run(self, mode: str, argv: CommandArgs, times: int) -> None:
        if mode == "script":
            await self.wire.call("EVAL", SCRIPT, 0, times, *argv)
        elif mode == "multi":
            await self.wire.pipeline(("MULTI",), ("SET", "{a}w", 1), *[argv] * times, ("EXEC",))
        elif mode == "log entry":
            await self.wire.pipeline(*[("SET", "{a}w", 1), argv] * times)
        elif mode == "rejected":
            await self.wire.pipeline(*[(*argv, "nonsense")] * times)
        else:
            await self.wire.pipeline(*[argv] * times)


@pytest.fixture
async def probe(served: Served, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Probe]:
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", ENTRY_WORK)
    monkeypatch.setattr(reader, "MAX_READ_WORK", ENTRY_WORK)
    limits = Limits.model_validate(SETTINGS | {"max_command_time": 60, "default_timeout": 60})
    server = RespServer(ServerContext(served.node, limits, ConnectionLimiter()), served.redis)
    probe = Probe(await Wire.open(await server.start("127.0.0.1", 0)))
    monkeypatch.setattr(Machine, "apply_entry", probe.record(Machine.apply_entry, "cache.meter"))
    query = probe.record(reader.CacheReader.query, "meter")
    monkeypatch.setattr(reader.CacheReader, "query", query)
    await probe.fill()
    yield probe
    probe.wire.close()
    server.close()


async def check(probe: Probe, mode: str, repeats: Callable[[str], int], tag: str = "{a}") -> None:
    """Run every command in one mode, and check its peak allocation and measured work."""
    violations = []
    for line in LINES:
        if tag != "{a}" and " D" not in line:
            continue
        argv = expand_line(line, repeats(line), tag)
        times = 1 if mode == "alone" else 3 if "[" in line else 24
        await probe.restore(line, tag)
        probe.work = 0
        tracemalloc.start()
        try:
            await probe.run(mode, argv, times)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        peak -= ARGUMENT_BYTES * times * len(argv)
        if peak > MAX_PEAK_BYTES or probe.work > ENTRY_WORK + 2 * WORK_BYTES:
            violations.append((line, peak, probe.work))
    assert not violations


with_low_limits = pytest.mark.parametrize("served", [SETTINGS], indirect=True, ids=["low limits"])
MODES: Final = ("alone", "rejected", "pipeline", "log entry", "multi", "script")


def test_calls_cover_every_command_on_keys() -> None:
    on_keys = {each.name for each in TABLE.values() if each.keys_at[0] or each.find_keys}
    assert on_keys - {line.split()[0].lower() for line in LINES} <= {"watch", "memory"}


@with_low_limits
async def test_calls_are_valid(probe: Probe) -> None:
    for line in LINES:
        await probe.restore(line, "{a}")
        reply = await probe.wire.call(*expand_line(line, 2, "{a}"))
        assert not re.match(rb"-.*(syntax|number of|WRONGTYPE|NOGROUP|max_work)", reply), line


@with_low_limits
@pytest.mark.parametrize(
    "mode", [MODES[0], *(pytest.param(mode, marks=pytest.mark.integration) for mode in MODES[1:])]
)
async def test_command_memory_and_work_are_bounded(probe: Probe, mode: str) -> None:
    await check(probe, mode, lambda line: min(REPEATS, max_repeats(line, REPEATS * 4)))


@with_low_limits
async def test_cross_group_command_memory_is_bounded(served: Served, probe: Probe) -> None:
    group_of = served.node.topology.slots.group_of
    tag = next(f"{{{x}}}" for x in "bcdefgh" if group_of(x.encode()) != group_of(b"a"))
    await check(probe, "alone", lambda line: min(REPEATS, max_repeats(line, REPEATS * 4)), tag)


@pytest.mark.nightly
@with_low_limits
@pytest.mark.parametrize("mode", MODES)
async def test_command_memory_and_work_are_bounded_exhaustive(probe: Probe, mode: str) -> None:
    await check(probe, mode, lambda line: max_repeats(line, MAX_SCRIPT_ARGUMENTS))


@with_low_limits
async def test_script_work_is_summed_and_cannot_be_caught(probe: Probe) -> None:
    script = "redis.call('SET', '{a}w', 1) " + SCRIPT
    reply = await probe.wire.call("EVAL", script, 0, 99, "HINCRBYFLOAT", "{a}fullH", "f", 1)
    assert b"max_memory_clients" in reply
    assert await probe.wire.call("EXISTS", "{a}w") == b":0\r\n"


@with_low_limits
async def test_failed_commands_count_toward_the_transaction(probe: Probe) -> None:
    failing = [("HINCRBYFLOAT", "{a}fullH", "f", 1)] * 99
    *_, reply = await probe.wire.pipeline(("MULTI",), ("SET", "{a}w", 1), *failing, ("EXEC",))
    assert reply.startswith(b"-EXECABORT") and b"max_memory_clients" in reply
    assert await probe.wire.call("EXISTS", "{a}w") == b":0\r\n"


@with_low_limits
@pytest.mark.parametrize("first", [("EXISTS", "n"), ("PING",)], ids=["fast path", "Python"])
async def test_pipeline_with_large_replies_completes_in_order(
    probe: Probe, monkeypatch: pytest.MonkeyPatch, first: CommandArgs
) -> None:
    """The replies exceed the number of bytes that the router buffers per request."""
    returned = []
    note_progress = Router._note_progress

    def record_progress(router: Router, batch: Any, results: list[Any]) -> None:
        note_progress(router, batch, results)
        returned.append(PIPELINE_FULL in results)

    monkeypatch.setattr(Router, "_note_progress", record_progress)
    await probe.wire.pipeline(("HSET", "{b}H", "f", LONG), ("RPUSH", "{a}l", LONG))
    round_ = [
        *(ROTATE, ("HMGET", "{a}fullH", "f"), ("HGET", "{b}H", "f")),
        *(("INCR", "{a}n"), ("RPUSH", "{a}k", 1), ("INCR", "{c}n"), ("GET", "{a}n")),
        *(("MULTI",), ("INCR", "{a}m"), ("EXEC",)),
    ]
    _, *replies = await probe.wire.pipeline(first, *round_ * 40)
    long_reply = b"$%d\r\n%b\r\n" % (len(LONG), LONG)
    for n in range(1, 41):
        count = b":%d\r\n" % n
        text = b"$%d\r\n%d\r\n" % (len(str(n)), n)
        expected = [long_reply, b"*1\r\n" + long_reply, long_reply, count, count, count, text]
        expected += b"+OK\r\n", b"+QUEUED\r\n", b"*1\r\n" + count
        assert replies[10 * n - 10 : 10 * n] == expected
    assert any(returned)


@with_low_limits
async def test_suspended_pipeline_stops_after_permission_change(
    probe: Probe, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = probe.wire.writer.get_extra_info("peername")[1]
    paused = list[Connection]()
    pause_writing = Connection.pause_writing
    monkeypatch.setattr(Connection, "pause_writing", lambda x: (paused.append(x), pause_writing(x)))
    await probe.wire.call("RPUSH", "{a}l", LONG)
    slow = await Wire.open(port)
    transport: Any = slow.writer.transport
    transport.pause_reading()
    slow.writer.write((command(*ROTATE) + command("INCR", "{a}n")) * 400)
    while not paused:
        await asyncio.sleep(0.001)
    paused[0].identity.user = User(b"revoked")
    paused[0].revoke()
    transport.resume_reading()
    replies = [await slow.reply() for _ in range(800)]
    assert {reply[:1] for reply in replies[400:]} == {b"-"}
    assert int((await probe.wire.call("GET", "{a}n")).split()[1]) <= 200
    slow.close()


@with_low_limits
async def test_every_command_has_the_same_outcome_in_steps_and_stages(
    probe: Probe, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The other commands depend on the time, on random numbers or on another database.
    lines = [
        x for x in LINES if not re.match(r"X|[HSZ]RAND|SPOP|H?P?(TTL|EXPIRE)|DUMP|MOVE|B[LRZ]", x)
    ]

    async def outcome(line: str) -> list[bytes]:
        await probe.restore(line, "{a}")
        keys = ["{a}" + key for key in "HLSZD" if key in line.split()]
        return await probe.wire.pipeline(
            tuple(expand_line(line, 2, "{a}")), *(("DUMP", key) for key in keys if key != "{a}H")
        )

    monkeypatch.setattr(Cache, "allow", lambda cache, meter: None)  # short runs cost more steps
    expected = [await outcome(line) for line in lines]
    monkeypatch.setattr(runs, "RUN_ITEMS", 4)
    monkeypatch.setattr(execute, "IMMEDIATE_STEPS", 0)
    monkeypatch.setattr(staging, "STAGE_BYTES", len(LONG) // 2)
    monkeypatch.setattr(staging, "STAGE_ITEMS", 1)
    for line, replies in zip(lines, expected, strict=True):
        assert await outcome(line) == replies, line
