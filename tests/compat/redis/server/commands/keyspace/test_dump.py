"""Dumps of all types round-trip between real servers and a node, and malicious dumps are safe.

``data/dumps.json`` holds dumps of the small ``VALUES`` from other Redis versions. To add a version,
run ``python -m tests.compat.redis.server.commands.keyspace.test_dump PATH_OF_REDIS_SERVER``.
"""

import json
import random
import sys
from collections.abc import Callable, Iterator

import pytest

from raftcache.cache.errors import RedisError
from raftcache.compat.redis.commands.rdb.packed import listpack
from raftcache.compat.redis.commands.rdb.payload import PayloadReader, footer, length, string
from raftcache.compat.redis.commands.rdb.values import dump_collection, read_collection
from tests.support.cluster.stage import Stage
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.resp.simulated_client import Client
from tests.support.valkey import Arg, Reply, Valkey, run_server

CommandRunner = Callable[..., Reply]
RECORDED = ROOT / "tests/compat/redis/server/data/dumps.json"
YEAR_2100_MS = 4_102_444_800_000
EDGE_CASES = [
    "",
    "a",
    "007",
    0,
    12,
    13,
    127,
    128,
    -1,
    -4096,
    4095,
    4096,
    -40_000,
    2**23,
    2**31,
    -(2**63),
]
EDGE_CASES += ["x" * 63, "y" * 64, b"\0\xff"]
LONG = [bytes([number]) * size for number, size in enumerate((126, 300, 4095, 16_377, 16_379))]
MANY = [f"m{number}" for number in range(600)]
SCORES = ["-inf", -2, 0, 0.1, "1e300", "inf"]
GROUPS = [
    ["XGROUP", "CREATE", "k", "idle", "$"],
    ["XGROUP", "CREATE", "k", "g", 0],
    ["XREADGROUP", "GROUP", "g", "one", "COUNT", 3, "STREAMS", "k", ">"],
    ["XCLAIM", "k", "g", "two", 0, "2-0", "RETRYCOUNT", 7],
    ["XGROUP", "CREATECONSUMER", "k", "g", "none"],
    ["XDEL", "k", "1-5"],
]


def interleave(firsts: list, seconds: list) -> list[Arg]:
    return [
        arg for index, item in enumerate(firsts) for arg in (seconds[index % len(seconds)], item)
    ]


VALUES: dict[str, list[list[Arg]]] = {
    "list": [["RPUSH", "k", *EDGE_CASES, *EDGE_CASES, "z" * 300, "end"]],
    "integers": [["SADD", "k", 3, -70_000, 1]],
    "set": [["SADD", "k", *EDGE_CASES]],
    "hash": [["HSET", "k", *interleave(EDGE_CASES, EDGE_CASES[::-1])]],
    "hash with a long value": [["HSET", "k", "a", "z" * 300, "b", 1]],
    "sorted set": [["ZADD", "k", *interleave(EDGE_CASES, SCORES)]],
    "sorted set with a long member": [["ZADD", "k", *interleave(["z" * 300, "a"], SCORES)]],
    "stream": [
        ["XADD", "k", "1-5", "a", 1, "b", ""],
        ["XADD", "k", "2-0", "a", -5000, "b", "z" * 300],
        ["XADD", "k", f"{2**64 - 1}-{2**64 - 2}", "other", "fields"],
        *GROUPS,
    ],
    "empty stream": [["XGROUP", "CREATE", "k", "g", "7-7", "MKSTREAM"]],
    "expiring hash": [
        ["HSET", "k", "a", 1, "b", 2, "c", 3],
        ["HPEXPIREAT", "k", YEAR_2100_MS, "FIELDS", 1, "a"],
        ["HPEXPIREAT", "k", YEAR_2100_MS + 5, "FIELDS", 1, "c"],
    ],
    "expiring hash with a long value": [
        ["HSET", "k", "a", "z" * 300, "b", 2, "c", 3],
        ["HPEXPIREAT", "k", YEAR_2100_MS, "FIELDS", 2, "a", "c"],
    ],
    "large list": [["RPUSH", "k", *MANY, *LONG, *MANY]],
    "large set": [["SADD", "k", *MANY, *LONG]],
    "large hash": [
        ["HSET", "k", *interleave(LONG, EDGE_CASES), *interleave(EDGE_CASES * 40, MANY)]
    ],
    "large sorted set": [["ZADD", "k", *interleave(MANY + LONG, SCORES)]],
    "large stream": [
        *(
            ["XADD", "k", f"{index}-0", "f", each]
            for index, each in enumerate(MANY[:250] + LONG, 1)
        ),
        *GROUPS,
    ],
}


def store_value(call: CommandRunner, name: str) -> bool:
    """Store one of ``VALUES`` in the key ``k``, and return whether the server supports it."""
    call("DEL", "k")
    return not any(call(*args).is_error for args in VALUES[name])


def contents(call: CommandRunner) -> object:
    """Return the contents of the key ``k``, except what depends on clocks or the server version."""
    match call("TYPE", "k").text:
        case b"list":
            return call("LRANGE", "k", 0, -1).texts
        case b"set":
            return {*call("SMEMBERS", "k").texts}
        case b"zset":
            args = call("ZRANGE", "k", 0, -1, "WITHSCORES").texts
            return args[::2], [*map(float, args[1::2])]
        case b"hash":
            args = call("HGETALL", "k").texts
            return dict(zip(args[::2], args[1::2], strict=True))
    groups = [group.texts[:8] for group in call("XINFO", "GROUPS", "k").items]
    pending = [each.texts for each in call("XPENDING", "k", "g", "-", "+", 100).items]
    info = call("XINFO", "STREAM", "k").texts
    last = info[info.index(b"last-generated-id") + 1]
    return call("XRANGE", "k", "-", "+"), groups, [[*p[:2], p[3]] for p in pending], last


@pytest.fixture(scope="module")
def node() -> CommandRunner:
    client = Client(Stage(durable=False, size=1, max_value_bytes=2**23), "n1")
    return lambda *args: Reply.parse(client.pipeline(args)[0])


@pytest.fixture(
    scope="module", params=["Valkey", pytest.param("Redis", marks=pytest.mark.integration)]
)
def reference(request: pytest.FixtureRequest) -> Iterator[Valkey]:
    path = program("redis-server", "redis-server") if request.param == "Redis" else None
    with run_server(path) as server:
        server.send("CONFIG", "SET", "sanitize-dump-payload", "yes")
        yield server


@pytest.mark.parametrize("name", [name for name in VALUES if not name.startswith("expiring")])
def test_dump_round_trips_with_real_server(
    name: str, reference: Valkey, node: CommandRunner
) -> None:
    assert store_value(reference.send, name)
    before = contents(reference.send)
    info = reference.send("XINFO", "GROUPS", "k")
    for source, target in ((reference.send, node), (node, reference.send)):
        assert target("RESTORE", "k", 0, source("DUMP", "k").text, "REPLACE").text == b"OK"
        assert contents(target) == before
    assert reference.send("XINFO", "GROUPS", "k") == info


def test_restore_accepts_ambiguous_listpack_back_length(
    reference: Valkey, node: CommandRunner
) -> None:
    reference.send("DEL", "k")
    reference.send("XADD", "k", "1-1", "a", "x" * 16_378, "b", 1)
    node("RESTORE", "k", 0, reference.send("DUMP", "k").text, "REPLACE")
    assert node("XRANGE", "k", "-", "+") == reference.send("XRANGE", "k", "-", "+")


def test_restore_keeps_stream_times_and_counters(node: CommandRunner) -> None:
    with run_server() as valkey:
        store_value(valkey.send, "stream")
        node("RESTORE", "k", 0, valkey.send("DUMP", "k").text, "REPLACE")
        restored, original = (
            call("XINFO", "STREAM", "k", "FULL").items for call in (node, valkey.send)
        )
        assert restored[6:] == original[6:]  # skip the radix tree statistics


def recorded() -> list[tuple[str, str, bytes]]:
    servers = json.loads(RECORDED.read_text())
    return [(v, name, bytes.fromhex(dump)) for v in servers for name, dump in servers[v].items()]


def test_restore_rejects_hashes_with_field_ttls(node: CommandRunner) -> None:
    dumps = [dump for _, name, dump in recorded() if name.startswith("expiring")]
    with run_server() as valkey:
        assert store_value(valkey.send, "expiring hash")
        dumps.append(valkey.send("DUMP", "k").texts[0])
    assert {dump[0] for dump in dumps} == {22, 24, 25}
    dumps += with_footer(bytes([22]), 12), with_footer(bytes([23]), 12)  # Redis 7.4 RC
    node("SET", "k", "old")
    for dump in dumps:
        assert b"not support hash field TTLs" in node("RESTORE", "k", 0, dump, "REPLACE").texts[0]
    assert node("GET", "k").text == b"old"


def test_restore_accepts_dumps_of_other_versions(node: CommandRunner) -> None:
    for version, name, dump in recorded():
        if name.startswith("expiring"):
            continue
        assert store_value(node, name)
        expected = contents(node)
        assert node("RESTORE", "k", 0, dump, "REPLACE").text == b"OK", (version, name)
        assert contents(node) == expected, (version, name)


@pytest.mark.parametrize("name", ["hash", "large hash"])
def test_restore_options_apply_to_collections(node: CommandRunner, name: str) -> None:
    store_value(node, name)
    dump = node("DUMP", "k").text
    expected = contents(node)
    for payload in (dump, b"damaged"):
        assert node("RESTORE", "k", 0, payload).texts[0].startswith(b"BUSYKEY")
    assert node("RESTORE", "k", 1, dump, "REPLACE", "ABSTTL").text == b"OK"
    assert node("EXISTS", "k").text == b"0"
    for args in (["MULTI"], ["RESTORE", "k", 50_000, dump], ["DUMP", "k"]):
        node(*args)
    assert node("EXEC").texts == [b"OK", dump]
    assert (node("TTL", "k").text, contents(node)) == (b"50", expected)


def with_footer(body: bytes, version: int = 11) -> bytes:
    return body + footer(version, body)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "Bad data format"),
        (b"\1\0", "Bad data format"),
        (b"\1" + length(2**64 - 1), "Bad data format"),
        (b"\2\2\1a\1a", "Bad data format"),
        (b"\4\2\1a\0\1a\0", "Bad data format"),
        (b"\5\1\1a" + bytes.fromhex("000000000000f87f"), "Bad data format"),
        (b"\x10" + string(listpack([b"odd"])), "Bad data format"),
        (b"\x07\1a", "RDB type 7 is not supported"),
        (b"\1\1\xc3\1" + length(2**40) + b"\0", "max_value_bytes"),
        (b"\x12\1\2" + string(listpack([0] * 70_000)), "Bad data format"),
    ],
    ids=range(10),
)
def test_restore_rejects_malicious_dump(node: CommandRunner, body: bytes, message: str) -> None:
    assert message.encode() in node("RESTORE", "new", 0, with_footer(body)).texts[0]
    assert node("EXISTS", "new").text == b"0"


def test_restore_work_per_transaction_is_bounded() -> None:
    client = Client(Stage(durable=False, size=1, max_work_steps=100_000), "n1")
    restore = ("RESTORE", "new", "0", with_footer(b"\2" + length(15_000) + bytes(15_000)))
    for count, text in ((1, b"*1\r\n-ERR Bad data format"), (10, b"-EXECABORT")):
        assert client.pipeline(("MULTI",), *[restore] * count, ("EXEC",))[-1].startswith(text)


@pytest.mark.parametrize(
    "rounds", [60, pytest.param(1000, marks=pytest.mark.nightly, id="exhaustive")]
)
def test_corrupt_dump_is_rejected_or_decodes_to_valid_value(rounds: int) -> None:
    rng = random.Random(1)
    for _, _, dump in recorded() * rounds:
        body = bytearray(dump[:-10])
        for _ in range(rng.randint(1, 3)):
            index = rng.randrange(len(body))
            body[index : index + rng.choice([1, 1, 1, 0, 2])] = rng.choice(
                [rng.randbytes(1), b"\xff"]
            )
        try:
            value = read_collection(PayloadReader(with_footer(bytes(body), dump[-10]), 100_000))
        except RedisError:
            continue
        redumped = dump_collection(value)
        assert dump_collection(read_collection(PayloadReader(redumped, 100_000))) == redumped


if __name__ == "__main__":
    with run_server(sys.argv[1]) as server:
        version = server.send("INFO", "server").texts[0].split(b"redis_version:")[1].split()[0]
        small = [name for name in VALUES if not name.startswith("large")]
        dumps = {
            n: server.send("DUMP", "k").texts[0].hex() for n in small if store_value(server.send, n)
        }
    RECORDED.write_text(
        json.dumps(json.loads(RECORDED.read_text()) | {version.decode(): dumps}, indent=1) + "\n"
    )
