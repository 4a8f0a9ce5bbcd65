"""The data directory of a node that joined another, received snapshots, and then ran alone."""

import asyncio
import hashlib
import io
import json
import tempfile
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen
from zipfile import ZIP_DEFLATED, ZipFile

import msgspec
import redis

from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, NodeProcess, cluster_status
from tests.support.cache.machine import apply_payload
from tests.support.cache.snapshots import restore_machine
from tests.support.waiting import wait_until

GROUPS = 2
NODE = "n2"
"""The node whose data directory is archived."""

EXPECTED = "expected.json"
"""The member of the archive that describes the rest."""


async def read_directory(directory: Path) -> dict[str, Any]:
    """Return a summary of what this release reads from a data directory."""
    runtime = AsyncioRuntime()
    identity = msgspec.json.decode(
        (directory / "identity.json").read_bytes(), type=DirectoryIdentity
    )
    data = DataDirectory(runtime, str(directory), identity)
    logs = [data.group_log(group) for group in data.groups]
    try:
        return {"cluster": data.members.state.cluster_id, "groups": [*map(_replay, logs)]}
    finally:
        for log in logs:
            log.close()
        data.close()
        runtime.close()


def _replay(log: Log) -> dict[str, Any]:
    """Summarize a group's log and the state that results from replaying it."""
    assert log.stored_snapshot is not None
    state = b"".join(log.stored_snapshot.chunks)
    header = log.stored_snapshot.header
    machine = restore_machine(state)
    entries = log.entries_after(header.index)
    for command, _, _ in entries:
        if command.startswith(COMMAND):
            apply_payload(machine, command[1:], None)
    return {
        "vote": [log.term, log.voted_for],
        "snapshot": [header.index, header.term, _digest(state)],
        "entries": [len(entries), _digest(msgspec.msgpack.encode(entries))],
        "configuration of the snapshot": [*log.configurations.committed.voters],
        "configuration": [*log.configurations.latest.voters],
        "state": _digest(b"".join(machine.snapshot())),
    }


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def script_of(name: str) -> str:
    return f"return '{name}'"


def connect(node: NodeProcess, database: int = 0) -> redis.Redis:
    host, port = node.resp.rsplit(":", 1)
    return redis.Redis(host=host, port=int(port), db=database)


def keys(node: NodeProcess) -> dict[str, list[Any]]:
    """Return the value (or dump) of each key in databases 0 and 1, and whether it has a TTL."""
    found = {}
    for database in (0, 1):
        with connect(node, database) as client:
            for key in sorted(client.scan_iter()):
                read = client.get if client.type(key) == b"string" else client.dump
                value = read(key)
                expires = client.expiretime(key) > 0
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
    with connect(node) as client, connect(node, 1) as other:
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
        client.script_load(script_of(name))
        client.execute_command("ACL", "SETUSER", name, "on", ">password", f"%R~{name}:*", "+get")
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
        with connect(first) as client:  # write enough to compact the logs
            for number in range(100):
                client.set(f"filler:{number}", "x" * 20_000)
                client.delete(f"filler:{number}")
        second = cluster.add_node({"zone": "west"})
        cluster.wait_until_ready()
        url = f"{second.url}/v1/cluster/members/{first.id}?allow_under_replication=true"
        urlopen(Request(url, method="DELETE"), timeout=20).close()
        wait_until(
            lambda: len((cluster_status(second.url) or {}).get("members", ())) == 1,
            "the first node has left",
        )
        _populate(second, "after")
        return keys(second)


def record() -> bytes:
    content = io.BytesIO()
    with tempfile.TemporaryDirectory() as name, ZipFile(content, "w", ZIP_DEFLATED) as archive:
        found = _run_scenario(Path(name))
        directory = Path(name, NODE)
        for path in sorted(directory.rglob("*")):
            archive.write(path, path.relative_to(directory))
        expected = {"files": asyncio.run(read_directory(directory)), "keys": found}
        archive.writestr(EXPECTED, json.dumps(expected))
    return content.getvalue()
