"""Compare raftcache with etcd and Valkey, or with other checkouts and settings.

Specify each system as NAME or NAME:KEY=VALUE,... The names etcd and valkey select those systems,
whose key `program` is the absolute path of a server. Any other name starts raftcache: `path`
selects a checkout, `protocol` is http or resp, and every other key is a setting.
"""

import argparse
import hashlib
import random
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import redis
from measuring import labels, machine
from measuring.load import NUMBER, Request, generate, read, write
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables
from measuring.systems import System, start_etcd, start_raftcache, start_valkey, wait_for

from raftcache.config.memory import MIN_BOUND_BYTES, capacity_bytes
from raftcache.testing.ports import HOST
from raftcache.tools.loadgen.protocols import resp_command

CLIENTS = 48
KEYS = 10_000
KEY = b"key:abcd" + NUMBER
VALUE_BYTES = 100
FEW_KEYS = 1000
FULL_VALUE_BYTES = 4000
FULL_KEYS = round(2 * capacity_bytes(MIN_BOUND_BYTES) // FULL_VALUE_BYTES, -3)
"""About twice the default capacity."""
ROUND_TRIP_MS = 30
DELAY_RATE = 300
# Ranges of `System.ports`.
ALL = (0, 3)
LEADER = (0, 1)
FOLLOWER = (1, 2)
FOLLOWERS = (1, 3)

SCRIPT = b"""local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return count"""
RATE_LIMIT = f"EVALSHA {hashlib.sha1(SCRIPT).hexdigest()} 1 limit:KEY 1000"


@dataclass(frozen=True)
class Load:
    write_percent: int
    nodes: tuple[int, int] = ALL
    command: str = ""
    """A Redis command to send instead of plain reads or writes. KEY and VALUE are replaced."""
    pipeline: int = 1
    clients: int = CLIENTS
    rate: int = 0
    keys: int = KEYS
    value_bytes: int = VALUE_BYTES
    key: bytes = KEY
    ttl_s: int = 0
    zipf_alpha: float = 0
    """The skew of the keys' popularity, which requires a ``rate``. With 0, it is uniform."""

    def _request(self, system: System, writes: bool) -> Request:
        value = random.randbytes(self.value_bytes).hex().encode()[: self.value_bytes]
        if writes:
            data, _, size = write(system.protocol, self.key, value, self.ttl_s)
        else:
            min_reply_bytes = 1 if self.keys == FULL_KEYS else len(value)
            data, _, size = read(system.protocol, self.key, min_reply_bytes)
        if self.command:
            words = self.command.encode().replace(b"KEY", KEY).replace(b"VALUE", value).split()
            data = resp_command(*words)
        wait = resp_command(b"WAIT", b"1", b"0") if writes and system.needs_wait else b""
        depth = self.pipeline
        return Request(data * depth + wait, depth + bool(wait), size * depth)

    def _sequence(self, requests: Sequence[Request], seconds: float) -> list[Request]:
        """Return the requests for one port. The generator picks the keys if they are uniform."""
        if not self.zipf_alpha:
            return random.sample(requests, len(requests))
        weights = [rank**-self.zipf_alpha for rank in range(1, self.keys + 1)]
        sequence = []
        for number in random.choices(range(self.keys), weights, k=int(self.rate * seconds)):
            request = random.choice(requests)
            sequence.append(request._replace(data=request.data.replace(NUMBER, b"%08d" % number)))
        return sequence

    def run(self, system: System, seconds: float = 0, total: int = 0) -> RunResult:
        requests = [self._request(system, n < self.write_percent) for n in range(100)]
        ports = system.ports()[slice(*self.nodes)]
        targets = [(port, self._sequence(requests, seconds)) for port in ports]
        options = {"total": total, "keys": self.keys, "rate": self.rate, "pipeline": self.pipeline}
        return generate(system.protocol, targets, system.pids, self.clients, seconds, **options)


@dataclass(frozen=True)
class Suite:
    """Loads that run on the same clusters."""

    protocol: str
    """raftcache's protocol. With ``resp``, etcd does not take part."""
    rounds: int
    seconds: float
    loads: Mapping[str, Load]
    round_trip_ms: int = 0
    variants: Sequence[str] = ()
    """The raftcache systems that are measured in addition to the default one."""


MIXES = {"Reads": 0, "90% reads": 10, "Writes": 100}
LEASE = f"{labels.LEASE}:reads=lease"
ONE_GROUP = f"{labels.ONE_GROUP}:groups=1"
full = partial(Load, keys=FULL_KEYS, value_bytes=FULL_VALUE_BYTES)
# Cluster 52 in https://github.com/twitter/cache-trace/blob/master/stat/2020Mar.md (Yang, Yue and
# Rashmi, OSDI 2020), with fewer keys and a lower rate.
twitter = partial(
    Load, 7, rate=3000, keys=50_000, value_bytes=273, key=b"key:abcdefgh" + NUMBER, ttl_s=86_400,
    zipf_alpha=1.21,
)  # fmt: skip
SUITES = {
    "throughput": Suite("http", 5, 0.8, {
        name + suffix: Load(percent, nodes)
        for suffix, nodes in (("", ALL), (", routed", LEADER))
        for name, percent in MIXES.items()
    }, variants=(LEASE, ONE_GROUP)),
    "moderate": Suite("http", 5, 2.0, {
        "93% reads": twitter(ALL),
        "93% reads, routed": twitter(LEADER),
    }, variants=(LEASE,)),
    "latency": Suite("http", 3, 0.5, {
        "Reads at the leader": Load(0, LEADER, clients=1, keys=FEW_KEYS),
        "Reads at a follower": Load(0, FOLLOWER, clients=1, keys=FEW_KEYS),
        "Writes at the leader": Load(100, LEADER, clients=1, keys=FEW_KEYS),
    }, variants=(LEASE,)),
    "delay": Suite("http", 3, 0.8, {
        f"{name} at {place}": Load(MIXES[name], nodes, rate=DELAY_RATE, keys=FEW_KEYS)
        for place, nodes in (("the leader", LEADER), ("followers", FOLLOWERS))
        for name in ("Reads", "Writes")
    }, ROUND_TRIP_MS, variants=(LEASE,)),
    "full-cache": Suite("resp", 3, 1.5, {
        "90% reads": full(10),
        "Writes": full(100),
    }, variants=(LEASE,)),
    "commands": Suite("resp", 3, 0.5, {
        "GET": Load(0),
        "GET, pipeline 16": Load(0, pipeline=16),
        "SET": Load(100),
        "SET, pipeline 16": Load(100, pipeline=16),
        "MSET of 10": Load(100, command="MSET" + " KEY VALUE" * 10),
        "HGETALL": Load(0, command="HGETALL hash:KEY", keys=FEW_KEYS),
        "HINCRBY": Load(100, command="HINCRBY hash:KEY 0 1", keys=FEW_KEYS),
        "Rate-limit script": Load(100, command=RATE_LIMIT),
        "Rate-limit script, pipeline 16": Load(100, command=RATE_LIMIT, pipeline=16),
    }),
    # On separate clusters, because the snapshots would disturb other loads.
    "large-values": Suite("resp", 3, 1.0, {
        "SET of 50 KB": Load(100, keys=FEW_KEYS, value_bytes=50_000),
    }),
}  # fmt: skip


def preload(system: System, suite: str) -> None:
    """Store what the loads of the suite read."""
    port = system.ports()[0]
    load = max(SUITES[suite].loads.values(), key=lambda load: load.keys)
    if suite == "full-cache":
        full(100, LEADER, pipeline=8).run(system, total=FULL_KEYS // 8)  # 63% of the keys
        with redis.Redis(HOST, port) as client:
            if not client.info("stats")["evicted_keys"]:
                raise BenchmarkError("the cache is not full")
        return
    keys = [load.key.replace(NUMBER, b"%08d" % n) for n in range(load.keys)]
    requests = [write(system.protocol, key, b"v" * load.value_bytes, load.ttl_s) for key in keys]
    if suite == "commands":
        fields = [b"%d" % (n // 2) for n in range(20)]
        requests += (Request(resp_command(b"HSET", b"hash:" + x, *fields)) for x in keys[:FEW_KEYS])
        requests.append(Request(resp_command(b"SCRIPT", b"LOAD", SCRIPT)))
    store = partial(generate, system.protocol, [(port, requests)], (), 128, total=len(requests))
    wait_for("all keys to be stored", lambda: "errors" not in store())


def start(stack: ExitStack, text: str, suite: Suite) -> tuple[str, System]:
    name, _, rest = text.partition(":")
    print(f"  starting {name}", file=sys.stderr, flush=True)
    options = dict(pair.partition("=")[::2] for pair in rest.split(",") if pair)
    peers = {"etcd": start_etcd, "valkey": start_valkey}
    function = peers.get(name.lower(), partial(start_raftcache, protocol=suite.protocol))
    system = function(stack, suite.round_trip_ms, **options)
    if suite.protocol == "resp" != system.protocol:
        raise BenchmarkError(f"cannot measure {name}: this suite needs the Redis protocol")
    return name, system


def measure(
    name: str, rounds: int, seconds: float, specs: Sequence[str] = (), only: str = ""
) -> Runs:
    """Run the loads of a suite whose title contains ``only``."""
    suite = SUITES[name]
    peers = [labels.VALKEY] if suite.protocol == "resp" else [labels.ETCD, labels.VALKEY]
    specs = specs or [labels.RAFTCACHE, *suite.variants, *peers]

    def run(load: Load, system: System) -> RunResult:
        if load.value_bytes > VALUE_BYTES:  # another system may still be writing a snapshot
            machine.settle([pid for x in systems.values() if x is not system for pid in x.pids])
        return load.run(system, seconds)

    with ExitStack() as stack:
        systems = dict(start(stack, text, suite) for text in specs)
        for system in systems.values():
            preload(system, name)
        plan = {
            title: {
                label: partial(run, load, system)
                for label, system in systems.items()
                if system.ports()[slice(*load.nodes)]
            }
            for title, load in suite.loads.items()
            if only.lower() in title.lower()
        }
        return interleave({title: each for title, each in plan.items() if each}, rounds)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", help="default: those of the benchmark page")
    parser.add_argument("--suite", choices=SUITES, default="throughput")
    parser.add_argument("--only", default="", help="run the loads whose title contains this text")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        runs = measure(args.suite, args.rounds, args.seconds, args.systems, args.only)
    except BenchmarkError as error:
        sys.exit(f"compare.py: {error}")
    return print_tables(runs, ratios=True, **labels.UNITS)


if __name__ == "__main__":
    sys.exit(main())
