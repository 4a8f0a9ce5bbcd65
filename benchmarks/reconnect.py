"""Measure how long many clients take to connect at once, compared with Valkey.

    python benchmarks/reconnect.py [--clients 8000] [--rounds 5] [--baseline CHECKOUT]

Each new client connects to the same node and completes one ``GET``. Meanwhile, established clients
in another process write as fast as they can. Linux only.
"""

import argparse
import contextlib
import select
import socket
import struct
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

import uvloop
from measuring import labels, machine
from measuring.stats import RunResult, interleave, print_tables
from measuring.systems import start_raftcache, start_valkey

from raftcache.runtime.process import allow_clients
from raftcache.testing.ports import HOST
from raftcache.tools.loadgen.load import measure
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
        started_at = time.perf_counter()
        replies = 0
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
    with ProcessPoolExecutor(1, get_context("fork")) as executor:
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
    allow_clients(args.clients)
    print(machine.format_description(machine.describe()))
    with contextlib.ExitStack() as stack:
        systems = {labels.RAFTCACHE: start_raftcache(stack)}
        systems[labels.VALKEY] = start_valkey(stack, replicas=0)
        if args.baseline:
            systems["baseline"] = start_raftcache(stack, path=args.baseline)
        plan = {name: partial(run_round, x.ports()[0], args.clients) for name, x in systems.items()}
        runs = interleave({f"{args.clients:,} clients": plan}, args.rounds)
    return print_tables(
        runs, reconnect_s="Seconds to connect", max_ms="Slowest established request in ms"
    )


if __name__ == "__main__":
    sys.exit(main())
