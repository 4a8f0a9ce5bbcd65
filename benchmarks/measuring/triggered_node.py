"""``raftcache serve`` with a Unix socket, next to its configuration, that starts background work.

A request is a line with ``check``, ``snapshot``, ``split``, ``expiry`` or ``settle``. The last two
only wait. The reply is one byte, which is sent when the work has ended.
"""

import asyncio
import math
import runpy
import sys
from functools import partial
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from raftcache.cluster.replica.replica import Replica
from raftcache.node import Node

_start = Node.start


async def finish(replica: Replica, work: str) -> None:
    raft = replica.raft
    checks = raft.state_check.verified + (work == "check")
    if work == "snapshot":
        raft.log.request_snapshot()
    while (
        raft.state_check.verified < checks
        or raft.log.snapshot_due
        or raft.snapshots.active
        or (work == "expiry" and replica.machine.cache.table.volatile)
    ):
        if work == "check" and raft.state_check._round[0] < raft.log.term:
            raft.state_check._active_at = -math.inf  # again if an election ended the check
        await asyncio.sleep(0.1)


async def double_groups(node: Node) -> None:
    topology = node.topology
    groups = 2 * node.settings.groups
    topology.me = replace(topology.me, groups=groups)
    while topology.member_list.owners < groups:  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def serve(node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    work = (await reader.readline()).decode().strip()
    if work == "split":
        await double_groups(node)
    await asyncio.gather(*(finish(replica, work) for replica in node.replicas.values()))
    writer.write(b"\n")
    writer.close()


async def start(node: Node) -> None:
    config = Path(sys.argv[sys.argv.index("--config") + 1])
    await asyncio.start_unix_server(partial(serve, node), config.with_suffix(".sock"))
    await _start(node)


if __name__ == "__main__":
    with patch.object(Node, "start", start):
        runpy.run_module("raftcache", run_name="__main__")
