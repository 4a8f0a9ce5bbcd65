"""Generator of golden files: this release's disk and wire formats, which later releases must read.

``python -m tests.processes.golden`` writes them to ``data/version-N``. ``data/README.md`` explains
when to run it.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import itertools
import json
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen
from zipfile import ZIP_DEFLATED, ZipFile

import msgspec
import redis
from msgspec import inspect

from raftcache.cache.ops import Result, Status
from raftcache.cluster import messages as payloads
from raftcache.raft import messages as wire
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, NodeProcess, cluster_status
from tests.support.cache.snapshots import restore_machine
from tests.support.waiting import wait_until

DATA = Path(__file__).parent / "data"
CURRENT = DATA / f"version-{CLUSTER_VERSION}"
GROUPS = 2
NODE = "n2"
"""The node whose data directory is archived."""

# -- messages

_Codec = tuple[Callable[[Any], bytes], Callable[[bytes], Any]]
CODECS: dict[type, _Codec] = {
    wire.Hello: (wire.encode_body, wire.decode_hello),
    wire.Introduction: (wire.encode_body, wire.decode_introduction),
    **dict.fromkeys(
        wire.MESSAGE_TYPES,
        (lambda message: wire.encode_body([message]), lambda body: wire.decode_messages(body)[0]),
    ),
    **dict.fromkeys(
        payloads.Message.__subclasses__(),
        (
            lambda message: wire.encode_body([payloads.payload(message)]),
            lambda body: payloads.decode_payload(wire.decode_messages(body)[0].data),
        ),
    ),
}
"""The frame body encoder and decoder of every peer message type."""


def sample(kind: inspect.Type, numbers: Iterator[int]) -> Any:
    """Return a sample value of type ``kind`` whose fields all have distinct values."""
    match kind:
        case inspect.StructType(cls=cls) if cls is Result:  # a recursive type
            return Result(Status.CREATED, next(numbers), b"bytes %d" % next(numbers))
        case inspect.StructType():
            return kind.cls(*(sample(field.type, numbers) for field in kind.fields))
        case inspect.UnionType():
            return sample(kind.types[0], numbers)
        case inspect.ListType():
            return [sample(kind.item_type, numbers)]
        case inspect.VarTupleType():
            return (sample(kind.item_type, numbers),)
        case inspect.TupleType():
            return tuple(sample(each, numbers) for each in kind.item_types)
        case inspect.DictType():
            return {sample(kind.key_type, numbers): sample(kind.value_type, numbers)}
        case inspect.EnumType():
            return [*kind.cls][1]
    number = next(numbers)
    return {
        inspect.IntType: number,
        inspect.FloatType: number + 0.5,
        inspect.BoolType: number % 2 == 1,
        inspect.StrType: f"text:{number}",  # some fields must be valid addresses
        inspect.BytesType: b"bytes %d" % number,
    }[type(kind)]


def to_named_json(value: Any) -> Any:
    """Convert ``value`` to JSON-compatible data that includes all field names."""
    match value:
        case msgspec.Struct():
            return {name: to_named_json(getattr(value, name)) for name in value.__struct_fields__}
        case dict():
            return {str(name): to_named_json(each) for name, each in value.items()}
        case list() | tuple():
            return [to_named_json(each) for each in value]
        case enum.Enum():
            return value.value
        case bytes():
            return value.hex()
    return value


def messages() -> dict[str, Any]:
    """Return the fields and encoded frame body of a sample of each message type, by type name."""
    found = {}
    for kind, (encode, _) in CODECS.items():
        message = sample(inspect.type_info(kind), itertools.count(1))
        if kind is wire.Hello:
            message.magic, message.version = wire.MAGIC, wire.PROTOCOL_VERSION
        found[kind.__name__] = {"fields": to_named_json(message), "frame": encode(message).hex()}
    assert len(found) == len(CODECS)
    return found


# -- the data directory


async def read_directory(directory: Path) -> dict[str, Any]:
    """Return a summary of what this release reads from a data directory."""
    runtime = AsyncioRuntime()
    identity = msgspec.json.decode(
        (directory / "identity.json").read_bytes(), type=DirectoryIdentity
    )
    data = DataDirectory(runtime, str(directory), identity)
    logs = [data.group_log(group) for group in data.groups]
    try:
        return {"members": to_named_json(data.members.state), "groups": [*map(_replay, logs)]}
    finally:
        for log in logs:
            log.close()
        data.close()
        runtime.close()


def _replay(log: Log) -> dict[str, Any]:
    """Summarize a group's log and the state that results from replaying it."""
    assert log.stored_snapshot is not None
    state = b"".join(log.stored_snapshot.chunks)
    header, machine = log.stored_snapshot.header, restore_machine(state)
    entries = log.entries_after(header.index)
    for command, _, _ in entries:
        if command.startswith(COMMAND):
            machine.apply_payload(command[1:], None)
    return {
        "vote": [log.term, log.voted_for],
        "snapshot": [header.index, header.term, _digest(state)],
        "entries": [len(entries), _digest(msgspec.msgpack.encode(entries))],
        "configuration of the snapshot": to_named_json(log.configurations.committed),
        "configuration": to_named_json(log.configurations.latest),
        "state": _digest(b"".join(machine.snapshot())),
    }


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def _client(node: NodeProcess, database: int = 0) -> redis.Redis:
    host, port = node.resp.rsplit(":", 1)
    return redis.Redis(host=host, port=int(port), db=database)


def keys(node: NodeProcess) -> dict[str, list[Any]]:
    """Return the value (or dump) of each key in databases 0 and 1, and whether it has a TTL."""
    found = {}
    for database in (0, 1):
        with _client(node, database) as client:
            for key in sorted(client.scan_iter()):
                read = client.get if client.type(key) == b"string" else client.dump
                value, expires = read(key), client.expiretime(key) > 0
                found[f"{database} {key.decode()}"] = [value.decode("latin1"), expires]
    return found


def count_once(node: NodeProcess, name: str) -> int:
    """Increment a counter with an idempotent request, and return its value."""
    url = f"{node.url}/v1/keys/{name}:once/incr"
    with urlopen(Request(url, b"", {"Idempotency-Key": f"once-{name}"}), timeout=20) as response:
        return int(json.load(response)["value"])


_COLLECTION_COMMANDS = (
    "HSET {0}:hash a 1 b 2",
    "RPUSH {0}:list a b c",
    "LMOVE {0}:list {0}:taken LEFT RIGHT",
    "BLPOP {0}:list 1",
    "SADD {0}:numbers 1 2",
    "SADD {0}:set a " + "b" * 100,
    "ZADD {0}:zset 1.5 a -2 b",
    "XADD {0}:stream 1-1 f v",
    "XGROUP CREATE {0}:stream group 0",
    "XREADGROUP GROUP group consumer STREAMS {0}:stream >",
)


def _populate(node: NodeProcess, name: str) -> None:
    """Perform many kinds of writes on keys with the prefix ``name``."""
    with _client(node) as client, _client(node, 1) as other:
        client.mset({f"{name}:{number}": number for number in range(8)})
        client.set(f"{name}:lasting", b"\x00\xff", ex=100 * 365 * 86400)
        client.append(f"{name}:0", "more")
        client.incrbyfloat(f"{name}:1", 0.5)
        client.setbit(f"{name}:bits", 17, 1)
        client.rename(f"{name}:2", f"{name}:renamed")
        client.delete(f"{name}:3")
        with client.pipeline() as transaction:
            for number in range(4, 8):
                transaction.incr(f"{name}:{number}")
            transaction.execute()
        client.eval("return redis.call('SET', KEYS[1], ARGV[1])", 1, f"{name}:script", "done")
        for line in _COLLECTION_COMMANDS:
            client.execute_command(*line.format(name).split())
        other.set(f"{name}:0", "of database 1")
    count_once(node, name)


def _run_scenario(directory: Path) -> dict[str, list[Any]]:
    """Add a second node by snapshot, remove the first, and return the keys of the second."""
    settings = {"idempotency_key_ttl": f"{100 * 365 * 24}h"}
    plan = ClusterSpec(nodes=1, groups=GROUPS, port=0, directory=directory, settings=settings)
    with LocalCluster(plan) as cluster:
        cluster.wait_until_ready()
        (first,) = cluster.nodes
        _populate(first, "before")
        with _client(first) as client:  # write enough to compact the logs
            for number in range(100):
                client.set(f"filler:{number}", "x" * 20_000)
                client.delete(f"filler:{number}")
        second = cluster.add_node({"zone": "west"})
        cluster.wait_until_ready()
        url = f"{second.url}/v1/cluster/members/{first.id}?allow_under_replication=true"
        urlopen(Request(url, method="DELETE"), timeout=20).close()
        wait_until(
            lambda: len(cluster_status(second.url)["members"]) == 1, "the first node has left"
        )
        _populate(second, "after")
        return keys(second)


def write() -> None:
    """Write the golden files for this release's cluster version."""
    CURRENT.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as name:
        found, directory = _run_scenario(Path(name)), Path(name, NODE)
        with ZipFile(CURRENT / "directory.zip", "w", ZIP_DEFLATED) as archive:
            for path in sorted(directory.rglob("*")):
                archive.write(path, path.relative_to(directory))
        files = {
            "directory.json": {**asyncio.run(read_directory(directory)), "keys": found},
            "frames.json": {"messages": messages()},
        }
    for file, content in files.items():
        (CURRENT / file).write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    write()
