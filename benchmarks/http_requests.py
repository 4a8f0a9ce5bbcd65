"""Compare conditional and idempotent HTTP requests with plain ones, and with etcd's JSON gateway.

All clusters have three nodes that sync writes to disk. raftcache is measured with the demo's
settings and clients on all nodes, and with one group and clients on its leader. etcd is
measured with both client placements. wrk generates the load, and every response is verified.
The exit status is 1 if any response was unexpected.

etcd has no increment, so increments are compared with a single successful compare-and-set. Its
equivalent of an idempotency key is a transaction that also writes a second key.
"""

from __future__ import annotations

import argparse
import base64
import json
import sys
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, NamedTuple

from measuring import labels, machine, prerequisites
from measuring.servers import ServerError
from measuring.stats import Runs, interleave, print_tables
from measuring.wire import SocketSystem
from measuring.wrk import Replay, run_wrk
from systems import ComparedSystemError, SystemSetup, TargetNodes
from systems.etcd import Etcd
from systems.raftcache_nodes import RaftcacheHttp

KEYS = 10_000
VALUE = "v" * 100
SESSIONS = 1000
"""Number of idempotency keys used in rotation by requests with a sequence number."""
HEADROOM = 2
"""Number of single-use requests to prepare, as a multiple of the plain writes in one run."""
SUCCEEDED = '"succeeded":true'

Json = dict[str, Any]


class Target:
    """A running cluster, with one method per load that prepares its keys and requests."""

    def __init__(self, system: SocketSystem, through: TargetNodes) -> None:
        self.pids = system.pids
        self.addresses = partial(system.addresses, through)
        self._first_address = self.addresses()[0]
        self.count = 0
        """Number of single-use requests to prepare for a run."""

    def call(self, path: str, body: object) -> Any:
        """Send a JSON ``POST`` request and return the decoded response."""
        with closing(HTTPConnection(*self._first_address, timeout=30)) as connection:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                raise ComparedSystemError(f"POST {path}: {response.status} {response.read()!r}")
            return json.load(response)

    def store(self, keys: Sequence[str]) -> dict[str, int]:
        """Write ``keys`` and return their versions."""
        raise NotImplementedError

    def existing(self) -> dict[str, int]:
        """Write the keys that repeatable loads use, and return their versions."""
        return self.store(names("key", KEYS))

    def single_use(self) -> dict[str, int]:
        """Write one key for each request of a run, and return their versions."""
        return self.store(names("once", self.count))

    def unused(self) -> list[str]:
        """Return a new, unwritten key for each request of a run."""
        return names(uuid.uuid4().hex[:4], self.count)

    def rotation(self) -> list[tuple[str, str, int]]:
        """Return a key, an idempotency key and a sequence number for each request of a run."""
        keys, sessions = names("key", KEYS), [str(uuid.uuid4()) for _ in range(SESSIONS)]
        return [(keys[n % KEYS], sessions[n % SESSIONS], n // SESSIONS) for n in range(self.count)]

    def fresh(self, prefix: str = "key") -> list[tuple[str, str]]:
        """Return a key and a new idempotency key of 36 characters for each request of a run."""
        keys, run = names(prefix, KEYS), uuid.uuid4().hex[:24]
        return [(keys[n % KEYS], f"{run}{n:012d}") for n in range(self.count)]


def names(prefix: str, count: int) -> list[str]:
    """Return ``count`` keys that start with ``prefix``."""
    return [f"{prefix}:{number:012d}" for number in range(count)]


def encode(method: str, target: str, *fields: str, body: str = "") -> bytes:
    """Encode an HTTP request with the additional header lines ``fields``."""
    length = [f"Content-Length: {len(body)}"] if method in ("PUT", "POST") else []
    lines = [f"{method} {target} HTTP/1.1", "Host: 127.0.0.1", *fields, *length, "", body]
    return "\r\n".join(lines).encode()


def _get(key: str, *fields: str) -> bytes:
    return encode("GET", f"/v1/keys/{key}", *fields)


def _put(key: str, *fields: str) -> bytes:
    return encode("PUT", f"/v1/keys/{key}", *fields, body=VALUE)


class ShortRetention(RaftcacheHttp):
    """Nodes whose plain idempotency keys expire before the load can fill their memory."""

    environment: ClassVar[Mapping[str, str]] = {"RAFTCACHE_IDEMPOTENCY_KEY_TTL": "1s"}


class RaftcacheTarget(Target):
    """The loads as requests to ``/v1/keys``."""

    def store(self, keys: Sequence[str]) -> dict[str, int]:
        results = []
        for start in range(0, len(keys), 1000):
            sets = [{"op": "set", "key": key, "value": VALUE} for key in keys[start : start + 1000]]
            results += self.call("/v1/batch", sets)["results"]
        return {key: result["version"] for key, result in zip(keys, results, strict=True)}

    def get(self) -> Replay:
        return Replay([_get(key) for key in names("key", KEYS)], 200, marker=VALUE)

    def get_unchanged(self) -> Replay:
        versions = self.existing().items()
        return Replay([_get(key, f'If-None-Match: "{each}"') for key, each in versions], 304)

    def get_missing(self) -> Replay:
        return Replay([_get(key) for key in names("missing", KEYS)], 404)

    def put(self) -> Replay:
        return Replay([_put(key) for key in names("key", KEYS)], 200)

    def compare_and_set(self) -> Replay:
        versions = self.single_use().items()
        return Replay([_put(key, f'If-Match: "{each}"') for key, each in versions], 200, once=True)

    def conflict(self) -> Replay:
        return Replay([_put(key, 'If-Match: "1"') for key in names("key", KEYS)], 412)

    def create(self) -> Replay:
        return Replay([_put(key, "If-None-Match: *") for key in self.unused()], 201, once=True)

    def idempotent_put(self) -> Replay:
        requests = [_put(key, f"Idempotency-Key: {name}") for key, name in self.fresh()]
        return Replay(requests, 200, once=True)

    def sequenced_put(self) -> Replay:
        requests = [
            _put(key, f"Idempotency-Key: {name}", f"Idempotency-Sequence: {seq}")
            for key, name, seq in self.rotation()
        ]
        return Replay(requests, 200, once=True)

    def delete(self) -> Replay:
        requests = [encode("DELETE", f"/v1/keys/{key}") for key in self.single_use()]
        return Replay(requests, 204, once=True)

    def incr(self) -> Replay:
        return Replay([encode("POST", f"/v1/keys/{key}/incr") for key in names("num", KEYS)], 200)

    def idempotent_incr(self) -> Replay:
        requests = [
            encode("POST", f"/v1/keys/{key}/incr?by=2&ttl=60s", f"Idempotency-Key: {name}")
            for key, name in self.fresh("ttl")
        ]
        return Replay(requests, 200, once=True)


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _gateway(method: str, message: Json) -> bytes:
    return encode("POST", f"/v3/kv/{method}", body=json.dumps(message))


def _pair(key: str, value: str = VALUE) -> Json:
    return {"key": _base64(key), "value": _base64(value)}


def _put_if(key: str, condition: Json, *pairs: Json) -> bytes:
    """Encode a transaction that writes ``pairs`` if ``key`` satisfies ``condition``."""
    puts = [{"request_put": pair} for pair in pairs]
    return _gateway("txn", {"compare": [{"key": _base64(key), **condition}], "success": puts})


def _has_revision(revision: int) -> Json:
    """Return a comparison with a key's last revision, which is 0 if the key is missing."""
    return {"target": "MOD", "result": "EQUAL", "mod_revision": revision}


class EtcdTarget(Target):
    """The equivalent loads as requests to etcd's ``/v3/kv``."""

    def store(self, keys: Sequence[str]) -> dict[str, int]:
        revisions: dict[str, int] = {}
        for start in range(0, len(keys), 128):  # the default of --max-txn-ops
            chunk = keys[start : start + 128]
            reply = self.call("/v3/kv/txn", {"success": [{"request_put": _pair(k)} for k in chunk]})
            revisions |= dict.fromkeys(chunk, int(reply["header"]["revision"]))
        return revisions

    def get(self) -> Replay:
        requests = [_gateway("range", {"key": _base64(key)}) for key in names("key", KEYS)]
        return Replay(requests, 200, marker='"kvs"')

    def get_unchanged(self) -> Replay:
        requests = []
        for key, revision in self.existing().items():
            name = {"key": _base64(key)}
            compare, read = name | _has_revision(revision), {"request_range": name}
            requests.append(_gateway("txn", {"compare": [compare], "failure": [read]}))
        return Replay(requests, 200, marker=SUCCEEDED)

    def get_missing(self) -> Replay:
        requests = [_gateway("range", {"key": _base64(key)}) for key in names("missing", KEYS)]
        return Replay(requests, 200, marker='"kvs"', has_marker=False)

    def put(self) -> Replay:
        return Replay([_gateway("put", _pair(key)) for key in names("key", KEYS)], 200)

    def compare_and_set(self) -> Replay:
        revisions = self.single_use().items()
        requests = [_put_if(key, _has_revision(each), _pair(key)) for key, each in revisions]
        return Replay(requests, 200, once=True, marker=SUCCEEDED)

    def conflict(self) -> Replay:
        requests = [_put_if(key, _has_revision(1), _pair(key)) for key in names("key", KEYS)]
        return Replay(requests, 200, marker=SUCCEEDED, has_marker=False)

    def create(self) -> Replay:
        requests = [_put_if(key, _has_revision(0), _pair(key)) for key in self.unused()]
        return Replay(requests, 200, once=True, marker=SUCCEEDED)

    def idempotent_put(self) -> Replay:
        requests = [
            _put_if(name, _has_revision(0), _pair(name, ""), _pair(key))
            for key, name in self.fresh()
        ]
        return Replay(requests, 200, once=True, marker=SUCCEEDED)

    def sequenced_put(self) -> Replay:
        requests = [
            _put_if(name, {"target": "VERSION", "version": seq}, _pair(name, ""), _pair(key))
            for key, name, seq in self.rotation()
        ]
        return Replay(requests, 200, once=True, marker=SUCCEEDED)

    def delete(self) -> Replay:
        requests = [_gateway("deleterange", {"key": _base64(key)}) for key in self.single_use()]
        return Replay(requests, 200, once=True, marker='"deleted":"1"')


class Load(NamedTuple):
    """A workload, which is one row of the report.

    Apart from the title, its fields name methods of the ``Target`` subclasses.
    """

    title: str
    method: str
    etcd: str = ""
    """The load to run on etcd instead, if etcd has no direct equivalent."""


LOADS = (
    Load("`GET`", "get"),
    Load("`GET`, `If-None-Match` (304)", "get_unchanged"),
    Load("`GET`, missing key (404)", "get_missing"),
    Load("`PUT`", "put"),
    Load("`PUT`, `If-Match` (200)", "compare_and_set"),
    Load("`PUT`, `If-Match` (412)", "conflict"),
    Load("`PUT`, `If-None-Match: *` (201)", "create"),
    Load("`PUT`, new `Idempotency-Key`", "idempotent_put"),
    Load("`PUT`, `Idempotency-Sequence`", "sequenced_put"),
    Load("`DELETE` (204)", "delete"),
    Load("`incr`", "incr", etcd="compare_and_set"),
    Load("`incr?ttl=`, new `Idempotency-Key`", "idempotent_incr", etcd="idempotent_put"),
)


def measure(args: argparse.Namespace) -> Runs:
    """Start and warm up the clusters, and run the selected loads on them in interleaved rounds."""

    def run(target: Target, method: str, seconds: int = args.seconds) -> Json:
        replay = getattr(target, method)()
        return run_wrk(target.addresses(), target.pids, replay, args.connections, seconds)

    loads = [load for load in LOADS if load.method in args.only]
    one_node = TargetNodes.FOLLOWER if args.follower else TargetNodes.LEADER
    suffix = ", via a follower" * args.follower
    with ExitStack() as stack:

        def start(system: RaftcacheHttp | Etcd, groups: int) -> Any:
            directory = stack.enter_context(
                TemporaryDirectory(prefix="raftcache-bench-", dir=args.directory)
            )
            return stack.enter_context(system.start(SystemSetup(Path(directory), True, groups)))

        own = {
            labels.DEMO: RaftcacheTarget(start(ShortRetention(), 0), TargetNodes.ALL),
            labels.ONE_GROUP + suffix: RaftcacheTarget(start(ShortRetention(), 1), one_node),
        }
        others = {}
        if not args.no_etcd:
            etcd = start(Etcd(), 1)
            others[labels.ETCD_ALL] = EtcdTarget(etcd, TargetNodes.ALL)
            others["etcd, follower" if args.follower else labels.ETCD_LEADER] = EtcdTarget(
                etcd, one_node
            )
        for name, target in (own | others).items():
            print(f"  warming up {name}", file=sys.stderr, flush=True)
            target.existing()
            target.count = int(HEADROOM * args.seconds * run(target, "put", 1)["ops_per_s"])
        plan = {
            load.title: {name: partial(run, each, load.method) for name, each in own.items()}
            | {name: partial(run, each, load.etcd or load.method) for name, each in others.items()}
            for load in loads
        }
        return interleave(plan, args.rounds)


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    methods = [load.method for load in LOADS]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="runs of each load (default: 3)")
    parser.add_argument("--seconds", type=int, default=2, help="duration of a run (default: 2)")
    parser.add_argument("--connections", type=int, default=48, help="connections (default: 48)")
    parser.add_argument(
        "--follower", action="store_true", help="connect to a follower instead of the leader"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=methods,
        default=methods,
        metavar="LOAD",
        help=f"loads to run: {', '.join(methods)}",
    )
    parser.add_argument("--no-etcd", action="store_true", help="measure only raftcache")
    parser.add_argument(
        "--directory",
        type=Path,
        help="parent of the data directories (default: the temporary directory)",
    )
    return parser


def main() -> int:
    """Run the benchmark and return the exit status."""
    args = build_parser().parse_args()
    prerequisites.require(["wrk"] if args.no_etcd else ["wrk", "etcd"])
    print(machine.format_description(machine.describe()), end="\n\n")
    return print_tables(
        measure(args),
        ops_per_s="Requests per second",
        p99_ms="p99 in ms",
        server_cpu_us_per_op="Server CPU per request in µs",
        client_cpu="Cores used by wrk",
    )


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (ComparedSystemError, ServerError, prerequisites.PrerequisiteError) as error:
        sys.exit(f"http_requests.py: {error}")
