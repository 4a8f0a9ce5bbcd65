"""Compare the server CPU time of HTTP operations with that of the nearest calls of etcd.

    python benchmarks/operations.py [WORD ...] [--rounds 3] [--seconds 0.5]

With words, only the operations whose names contain one of them are measured.
"""

import argparse
import base64
import json
import random
import sys
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import batched, count
from typing import Any, NamedTuple

from measuring import labels, machine
from measuring.load import NUMBER, Request, etcd_call, generate, protobuf
from measuring.stats import (
    BenchmarkError,
    RunResult,
    Runs,
    cost_table,
    error_messages,
    interleave,
)
from measuring.systems import System, start_etcd, start_raftcache

from raftcache.testing.ports import HOST
from raftcache.tools.loadgen.protocols import http_message

ROUNDS = 3
SECONDS = 0.5
CLIENTS = 48
KEYS = 10_000
VALUE = "v" * 100
LOCKS = 3000
PREFIXES = 500
KEY = f"key:{NUMBER.decode()}"
RANDOM_TTL = f"1{NUMBER.decode()}ms"
"""One of ``KEYS`` durations of about 28 hours."""
_JSON = {"Content-Type": "application/json"}
_BROWSER = {"Accept": "*/*", "Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}
_unique = count()

type Requests = Request | Callable[[System], Sequence[Request]]
"""A request, or a function that prepares a system for a run and returns the requests."""


class Operation(NamedTuple):
    http: Requests
    etcd_name: str
    etcd: Requests
    is_repeatable: bool = True
    """If not, a run sends each request once instead of lasting for a given time."""


def new_keys(prefix: str, number: int) -> list[str]:
    return [f"{prefix}:{next(_unique):08}" for _ in range(number)]


def with_keys(number: int, build: Callable[[list[str]], Request]) -> Requests:
    """Return requests that each have ``number`` random keys."""
    samples = (random.sample(range(KEYS), number) for _ in range(2000 // number))
    requests = [build([f"key:{each:08}" for each in sample]) for sample in samples]
    return lambda _: requests


# -- raftcache


def http(line: str, body: str | None = None, values: int = 0, **headers: str) -> Request:
    """Encode a request whose response has at least ``values`` values."""
    method, path = line.split()
    data = http_message(method, f"/v1/{path}", None if body is None else body.encode(), headers)
    return Request(data, 1, max(1, values * len(VALUE)))


def batch(operations: list[dict[str, Any]], *, atomic: bool = False, values: int = 0) -> Request:
    body = json.dumps({"operations": operations, "atomic": atomic})
    return http("POST batch", body, values, **_JSON)


def sets(keys: Iterable[str]) -> list[dict[str, Any]]:
    return [{"op": "set", "key": key, "value": VALUE} for key in keys]


def reads(keys: list[str]) -> Request:
    return batch([{"op": "get", "key": key} for key in keys], values=len(keys))


def binary_reads(keys: list[str]) -> Request:
    body = json.dumps({"keys_base64": [base64.b64encode(key.encode()).decode() for key in keys]})
    return http("POST batch/get", body, len(keys), **_JSON)


def writes(keys: list[str], *, atomic: bool = False, checked: bool = False) -> Request:
    checks = [{"op": "check", "key": key, "if_exists": True} for key in keys if checked]
    request = batch(checks + sets(keys), atomic=atomic)
    # A failed operation does not change the status code, but its result has no version.
    return request._replace(min_reply_bytes=120 + 85 * (len(checks) + len(keys)))


def store(system: System, keys: Sequence[str]) -> list[int]:
    """Store ``keys``. For raftcache, return their fencing tokens."""
    port = system.ports()[0]
    if system.protocol == "grpc":
        requests = [transaction(puts=each) for each in batched(keys, 100, strict=False)]
        run = generate("grpc", [(port, requests)], (), 2, total=len(requests))
        if run.get("errors"):
            raise BenchmarkError(f"cannot store keys in etcd: {run['first_error']}")
        return []
    body = json.dumps(sets(keys)).encode()
    request = urllib.request.Request(f"http://{HOST}:{port}/v1/batch?timeout=30s", body, _JSON)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return [each["fencing_token"] for each in json.load(response)["results"]]


def acquisitions(system: System) -> list[Request]:
    keys = new_keys("lock", LOCKS)
    if system.protocol == "grpc":
        return [transaction(absent=[key], puts=[key]) for key in keys]
    return [http(f"PUT keys/{key}?ttl=5m", VALUE, **{"If-None-Match": "*"}) for key in keys]


def with_tokens(line: str, system: System) -> list[Request]:
    keys = new_keys("lock", LOCKS)
    return [http(line.format(*each)) for each in zip(keys, store(system, keys), strict=True)]


def prefix_deletions(system: System) -> list[Request]:
    prefixes = new_keys("old", PREFIXES)
    store(system, [f"{prefix}:{number}" for prefix in prefixes for number in range(10)])
    if system.protocol == "grpc":
        ranges = (protobuf({1: f"{x}:".encode(), 2: f"{x};".encode()}) for x in prefixes)
        return [etcd_call(b"DeleteRange", each) for each in ranges]
    return [http(f"DELETE keys?prefix={prefix}:") for prefix in prefixes]


# -- etcd, with the field numbers of etcdserverpb/rpc.proto


def put(key: str) -> bytes:
    return protobuf({1: key.encode(), 2: VALUE.encode()})


def transaction(
    *,
    absent: Sequence[str] = (),
    present: Sequence[str] = (),
    gets: Sequence[str] = (),
    puts: Sequence[str] = (),
) -> Request:
    equal, greater = 0, 1
    compared = [(equal, key) for key in absent] + [(greater, key) for key in present]
    parts = [{1: protobuf({1: result, 3: key.encode(), 4: 0})} for result, key in compared]
    parts += [{2: protobuf({1: protobuf({1: key.encode()})})} for key in gets]
    parts += [{2: protobuf({2: put(key)})} for key in puts]
    return etcd_call(b"Txn", b"".join(map(protobuf, parts)), max(1, len(gets) * len(VALUE)))


def etcd_deletions(system: System) -> list[Request]:
    keys = new_keys("lock", LOCKS)
    store(system, keys)
    return [etcd_call(b"DeleteRange", protobuf({1: key.encode()})) for key in keys]


def listing(values: bool) -> Operation:
    size = 100 * (len(KEY) + values * len(VALUE))
    own = http(f"GET keys?prefix=key:&limit=100&values={str(values).lower()}")
    message = protobuf({1: b"key:", 2: b"key:00000100", 8: int(not values)})
    return Operation(
        own._replace(min_reply_bytes=size), "Range", etcd_call(b"Range", message, size)
    )


_RANGE = "Range", etcd_call(b"Range", protobuf({1: KEY.encode()}), len(VALUE))
_PUT = "Put", etcd_call(b"Put", put(KEY))
_GETS = "Txn", with_keys(10, lambda keys: transaction(gets=keys))
_PUTS = "Txn", with_keys(10, lambda keys: transaction(puts=keys))
OPERATIONS = {
    "`GET`": Operation(http(f"GET keys/{KEY}", values=1), *_RANGE),
    "`GET` from a browser": Operation(http(f"GET keys/{KEY}", values=1, **_BROWSER), *_RANGE),
    "`GET` with `recache`": Operation(http(f"GET keys/{KEY}?recache=30s", values=1), *_RANGE),
    "`PUT`": Operation(http(f"PUT keys/{KEY}", VALUE), *_PUT),
    "`PUT` with a random TTL": Operation(http(f"PUT keys/{KEY}?ttl={RANDOM_TTL}", VALUE), *_PUT),
    "`PUT` with `keep_ttl`": Operation(http(f"PUT keys/{KEY}?keep_ttl=true", VALUE), *_PUT),
    "`incr`": Operation(http(f"POST keys/counter-{KEY}/incr?ttl=1h"), *_PUT),
    "`expire` with a random TTL": Operation(
        http(f"POST keys/{KEY}/expire?ttl={RANDOM_TTL}"), *_PUT
    ),
    "Acquire a lock": Operation(acquisitions, "Txn", acquisitions, is_repeatable=False),
    "Renew a lock": Operation(
        partial(with_tokens, "POST keys/{}/expire?ttl=5m&fencing_token={}"),
        "Txn",
        with_keys(1, lambda keys: transaction(present=keys, puts=keys)),
    ),
    "Release a lock": Operation(
        partial(with_tokens, "DELETE keys/{}?fencing_token={}"),
        "DeleteRange",
        etcd_deletions,
        is_repeatable=False,
    ),
    "Batch of 10 reads": Operation(with_keys(10, reads), *_GETS),
    "`/v1/batch/get` of 10 keys": Operation(with_keys(10, binary_reads), *_GETS),
    "Batch of 10 writes": Operation(with_keys(10, writes), *_PUTS),
    "Transaction of 10 writes": Operation(with_keys(10, partial(writes, atomic=True)), *_PUTS),
    "Check and write 2 keys": Operation(
        with_keys(2, partial(writes, atomic=True, checked=True)),
        "Txn",
        with_keys(2, lambda keys: transaction(present=keys, puts=keys)),
    ),
    "List 100 keys with values": listing(values=True),
    "Delete a prefix of 10 keys": Operation(
        prefix_deletions, "DeleteRange", prefix_deletions, is_repeatable=False
    ),
}


def run(system: System, requests: Requests, seconds: float) -> RunResult:
    """Measure for ``seconds``, or else until nearly all requests have been sent once."""
    listed = requests(system) if callable(requests) else [requests]
    total = 4 * CLIENTS if seconds else len(listed) - 3 * CLIENTS  # the generator sends ahead
    targets = [(system.ports()[0], listed)]
    machine.settle(system.pids)
    return generate(system.protocol, targets, system.pids, CLIENTS, seconds, total=total, keys=KEYS)


def measure(rounds: int, seconds: float, words: Sequence[str] = ("",)) -> Runs:
    with ExitStack() as stack:
        own = start_raftcache(stack, protocol="http")
        etcd = start_etcd(stack)
        for system in own, etcd:
            store(system, [f"key:{number:08}" for number in range(KEYS)])
        plan = {
            name: {
                labels.RAFTCACHE: partial(run, own, each.http, seconds * each.is_repeatable),
                labels.ETCD: partial(run, etcd, each.etcd, seconds * each.is_repeatable),
            }
            for name, each in OPERATIONS.items()
            if any(word in name for word in words)
        }
        if not plan:
            raise BenchmarkError(f"no operation matches; the names are {', '.join(OPERATIONS)}")
        return interleave(plan, rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("words", nargs="*", default=[""], help="parts of operations' names")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="number of rounds")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of a run")
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    runs = measure(args.rounds, args.seconds, args.words)
    metric = "server_cpu_us_per_op"
    errors = error_messages(runs)
    print(cost_table(runs, metric, labels.UNITS[metric]), *errors, sep="\n\n")
    return int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
