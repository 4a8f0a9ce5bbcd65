"""Compare the memory, restart and full copy of many small keys with Valkey's.

    python benchmarks/small_keys.py [--keys 2000000] [--rounds 3]

Keys have 20 bytes and a TTL, and arrive in random order. Values have 50 bytes. raftcache has three
nodes, and Valkey a primary and a replica with uncompressed RDB files. Times are CPU seconds.

- Bytes per key: the resident memory that loading a snapshot adds, without keys and values.
- Restart: a process that is killed after a full copy, until it is ready again.
- Restart with a log: the same directly after the fill. Valkey has only the figure above.
- Full copy: the sender, with its child process, and a receiver that has lost its data.
"""

import argparse
import random
import re
import shutil
import socket
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import redis
from measuring import labels
from measuring.machine import cpu_seconds, settle
from measuring.prerequisites import program
from measuring.stats import BenchmarkError, Runs, print_tables
from measuring.systems import DEFAULTS, spawn, wait_for

from raftcache.testing.local_cluster import LocalCluster, is_ready
from raftcache.testing.ports import HOST, free_ports

KEYS = 2_000_000
ROUNDS = 3
KEY_BYTES = 20
VALUE = random.Random(1).randbytes(50)
TTL_S = 86_400
PIPELINE = 1000
GROUPS = 2
TIMEOUT_S = 600
FIGURES = ("Bytes per key", "Restart in s", "Restart with a log in s", "Full copy in s")


def key_of(number: int) -> bytes:
    """Return a key that is far from those of nearby numbers in key order."""
    return b"session:%012x" % (number * 0x9E3779B97F4B % 2**48)


def fill(client: redis.Redis, keys: int) -> None:
    """Encode the requests here, because redis-py would take longer than either server."""
    request = b"*5\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n$2\r\nEX\r\n$%d\r\n%b\r\n"
    ttl = b"%d" % TTL_S
    address = client.get_connection_kwargs()
    with socket.create_connection((address["host"], address["port"]), TIMEOUT_S) as connection:
        replies = connection.makefile("rb")
        for first in range(0, keys, PIPELINE):
            names = [key_of(number) for number in range(first, min(keys, first + PIPELINE))]
            fields = ((KEY_BYTES, name, len(VALUE), VALUE, len(ttl), ttl) for name in names)
            connection.sendall(b"".join(request % each for each in fields))
            for _ in names:
                if (reply := replies.readline()) != b"+OK\r\n":
                    raise BenchmarkError(f"a write failed: {reply!r}")


def anonymous_bytes(pid: int) -> int:
    return 1024 * int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def bytes_per_key(client: redis.Redis, keys: int, added_bytes: int) -> float:
    if (found := client.dbsize()) != keys:
        raise BenchmarkError(f"a server has {found:,} of {keys:,} keys")
    return added_bytes / keys - KEY_BYTES - len(VALUE)


def measure_raftcache(stack: ExitStack, keys: int) -> tuple[float, ...]:
    settings = {"groups": GROUPS, "max_memory": 2**30 + 300 * keys, "election_timeout": "2s"}
    cluster = stack.enter_context(LocalCluster(replace(DEFAULTS, settings=settings)))
    stack.callback(cluster.kill)
    cluster.wait_until_ready()
    node = cluster.nodes[2]
    client = stack.enter_context(redis.Redis.from_url(f"redis://{node.resp}"))

    def restart(wipe: bool = False) -> None:
        cluster.nodes[2].process.kill()
        cluster.nodes[2].process.wait(TIMEOUT_S)
        if wipe:
            shutil.rmtree(cluster.directory / node.id)
        cluster.restart(2)

    def restart_seconds() -> float:
        restart()
        wait_for("a restart", lambda: is_ready(node.url), TIMEOUT_S)
        return cpu_seconds(cluster.pids[2:])

    def count_logged(event: str) -> int:
        return sum(each.log.read_text().count(event) for each in cluster.nodes)

    empty_bytes = anonymous_bytes(cluster.pids[2])
    fill(client, keys)
    replay_s = restart_seconds()
    settle(cluster.pids)
    restart(wipe=True)
    started, installed = count_logged("transfer started"), count_logged("snapshot installed")
    wait_for("a full copy", lambda: count_logged("transfer started") > started)
    before_s = cpu_seconds(cluster.pids)
    wait_for(
        "the end of the full copy",
        lambda: count_logged("snapshot installed") >= installed + GROUPS,
        TIMEOUT_S,
    )
    copy_s = cpu_seconds(cluster.pids) - before_s
    wait_for("the node", lambda: is_ready(node.url), TIMEOUT_S)
    settle(cluster.pids)
    restart_s = restart_seconds()
    added_bytes = anonymous_bytes(cluster.pids[2]) - empty_bytes
    return bytes_per_key(client, keys, added_bytes), restart_s, replay_s, copy_s


def measure_valkey(stack: ExitStack, keys: int) -> tuple[float, ...]:
    ports = free_ports(2)
    clients = [stack.enter_context(redis.Redis(HOST, port, retry=None)) for port in ports]
    directories = [stack.enter_context(tempfile.TemporaryDirectory()) for _ in ports]

    def start(owner: ExitStack, index: int) -> int:
        options = f"""--bind {HOST} --port {ports[index]} --dir {directories[index]} --save
            --rdbcompression no --repl-diskless-sync-delay 0"""
        pid = spawn(owner, program("valkey-server"), options)
        wait_for("Valkey", clients[index].ping, TIMEOUT_S)
        return pid

    primary, replica = clients
    primary_pid = start(stack, 0)
    fill(primary, keys)
    with ExitStack() as until_restart:
        pids = [primary_pid, start(until_restart, 1)]
        empty_bytes = anonymous_bytes(pids[1])
        before_s = cpu_seconds(pids)
        replica.replicaof(HOST, ports[0])
        wait_for("the full copy", lambda: replica.info()["master_link_status"] == "up", TIMEOUT_S)
        copy_s = cpu_seconds(pids) - before_s
    pid = start(stack, 1)
    restart_s = cpu_seconds([pid])
    added_bytes = anonymous_bytes(pid) - empty_bytes
    return bytes_per_key(replica, keys, added_bytes), restart_s, restart_s, copy_s


def measure(keys: int, rounds: int) -> Runs:
    """Return the runs, with one workload for each of ``FIGURES``."""
    systems = {labels.RAFTCACHE: measure_raftcache, labels.VALKEY: measure_valkey}
    runs: Runs = {figure: {name: [] for name in systems} for figure in FIGURES}
    for number in range(rounds):
        for name, measure_system in systems.items():
            print(f"  round {number + 1} of {rounds}: {name}", file=sys.stderr, flush=True)
            with ExitStack() as stack:
                for figure, value in zip(FIGURES, measure_system(stack, keys), strict=True):
                    runs[figure][name].append({"value": value})
    return runs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=KEYS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()
    runs = measure(options.keys, options.rounds)
    return print_tables(runs, ratios=True, value=f"{options.keys:,} keys")


if __name__ == "__main__":
    sys.exit(main())
