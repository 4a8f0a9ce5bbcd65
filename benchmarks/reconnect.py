"""Measure how long many clients take to connect at once, compared with Redis.

    python benchmarks/reconnect.py [--clients 8000] [--rounds 5] [--baseline CHECKOUT]

Each new client connects to the same node and completes one ``GET``. Meanwhile, established clients
in another process write as fast as they can. Linux only.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import select
import socket
import struct
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import uvloop
from measuring import machine, prerequisites
from measuring.servers import HOST, Servers, send_request
from measuring.stats import RunResult, interleave, print_tables
from systems.raftcache_nodes import DEMO, checkout_environment

from raftcache.runtime.process import allow_clients
from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import free_ports
from raftcache.tools.loadgen.load import measure, parse_address
from raftcache.tools.loadgen.protocols import DIALECTS, resp_command
from raftcache.tools.loadgen.workload import Workload

ESTABLISHED_CLIENTS = 50
LOAD_S = 5.0
TIMEOUT_S = 30.0
CONNECTS_PER_POLL = 100
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # TIME_WAIT would slow down the next round


def connect_all(port: int, clients: int) -> float:
    """Return the seconds until every client has received its reply."""
    sockets: dict[int, socket.socket] = {}
    with select.epoll() as poll, contextlib.ExitStack() as stack:
        started_at, replies = time.perf_counter(), 0
        while replies < clients:
            for _ in range(min(CONNECTS_PER_POLL, clients - len(sockets))):
                sock = stack.enter_context(socket.socket())
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                sock.connect_ex((HOST, port))
                sockets[sock.fileno()] = sock
                poll.register(sock, select.EPOLLOUT)
            for descriptor, event in poll.poll(0 if len(sockets) < clients else 1):
                if event & select.EPOLLOUT:
                    sockets[descriptor].send(resp_command(b"GET", b"missing:%d" % descriptor))
                    poll.modify(descriptor, select.EPOLLIN)
                elif (reply := sockets[descriptor].recv(256)) == b"$-1\r\n":
                    replies += 1
                else:
                    raise ConnectionError(f"unexpected reply {reply!r}")
            if time.perf_counter() - started_at > TIMEOUT_S:
                raise TimeoutError(f"{clients - replies} clients received no reply")
        return time.perf_counter() - started_at


def write(port: int) -> RunResult:
    workload = Workload("set", 1000, 100)
    load = measure(DIALECTS["resp"], [(HOST, port)], workload, ESTABLISHED_CLIENTS, LOAD_S, 0)
    return uvloop.run(load).summary()


def run_round(port: int, clients: int) -> RunResult:
    with ProcessPoolExecutor(1) as executor:
        established = executor.submit(write, port)
        time.sleep(0.5)
        return {"reconnect_s": connect_all(port, clients), **established.result()}


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--clients", type=int, default=8000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--baseline", metavar="CHECKOUT", help="also measure this checkout")
    args = parser.parse_args()
    prerequisites.require(["redis-server"])
    allow_clients(args.clients)
    print(machine.format_description(machine.describe()))
    specs = {"raftcache": DEMO}
    if args.baseline:
        environment = checkout_environment(args.baseline)
        specs["baseline"] = dataclasses.replace(DEMO, environment=environment)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers, ports = stack.enter_context(Servers(directory)), {"Redis": free_ports(1)[0]}
        servers.start("redis-server", "--port", str(ports["Redis"]), "--save", "")
        servers.wait(lambda: bool(send_request(ports["Redis"], b"PING\r\n")), "Redis")
        for name, spec in specs.items():
            cluster = stack.enter_context(LocalCluster(spec))
            cluster.wait_until_ready()
            ports[name] = parse_address(cluster.resp[0])[1]
        plan = {name: partial(run_round, port, args.clients) for name, port in ports.items()}
        runs = interleave({f"{args.clients:,} clients": plan}, args.rounds)
    return print_tables(
        runs, reconnect_s="Seconds to connect", max_ms="Slowest established request in ms"
    )


if __name__ == "__main__":
    sys.exit(main())
