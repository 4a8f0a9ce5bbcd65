"""Compares raftcache with its peers on this machine: three nodes each, the same loads, in turns.

    python benchmarks/compare.py [--peers raftcache,etcd] [--durable] [--out DIR]
    python benchmarks/compare.py --list

In each turn every peer that is installed here (``peers/``) is started, measured and stopped, one
after the other. Clients, keys, values and durability are the same for all. The medians of all
turns, with their spread, are printed as a table, and written to DIR as ``comparison.txt``, ``.md``,
``.json``, ``.png`` and ``.html``.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from measuring import machine, report
from measuring.figures import figures
from measuring.servers import ServerError
from peers import Load, Peer, PeerError, Running, Setup, Through, load_peers

from raftcache.tools.loadgen.load import BenchError
from raftcache.tools.loadgen.workload import Workload

OPERATIONS = ("set", "get")


def loads(args: argparse.Namespace) -> list[Load]:
    """The loads with which every peer is measured."""
    return [
        Load(
            Workload(op, args.keys, args.value_bytes, 0.0, depth),
            args.clients,
            args.seconds,
            Through(args.through),
        )
        for op in OPERATIONS
        for depth in args.pipeline
    ]


class Comparison:
    """Runs the turns, and collects their results."""

    def __init__(self, peers: Sequence[Peer], args: argparse.Namespace) -> None:
        self._peers = peers
        self._args = args
        self._loads = loads(args)
        self._runs: dict[tuple[str, str, str], list[dict[str, Any]]] = {}
        self._machine = machine.describe()
        self.failed: dict[str, str] = {}

    def turn(self, number: int) -> None:
        """Measure every peer once. Each turn begins with another peer."""
        first = number % len(self._peers)
        for peer in [*self._peers[first:], *self._peers[:first]]:
            directory = Path(tempfile.mkdtemp(prefix="raftcache-compare-", dir=self._args.data_dir))
            setup = Setup(directory, self._args.durable, self._args.groups)
            try:
                with peer.start(setup) as running:
                    for load in self._loads:
                        self._measure(peer, running, load)
            except (PeerError, ServerError, BenchError, subprocess.SubprocessError) as error:
                self.failed[peer.name] = str(error)
                say(f"  {peer.name}: {error}")
            finally:
                shutil.rmtree(directory, ignore_errors=True)

    def _measure(self, peer: Peer, running: Running, load: Load) -> None:
        generators = running.generators(load)
        if generators and load.workload.reads:
            running.fill(load)
        for generator in generators:
            warm_up = Load(load.workload, load.clients, self._args.warm_up, load.through)
            running.run(generator, warm_up)
            with machine.Watch(running.pids) as watch:
                run = dict(running.run(generator, load))
            run["server_cpu_us_per_op"] = watch.servers_s * 1e6 / max(1, run["operations"])
            run["other_cpu"] = watch.others
            self._runs.setdefault((load.name, peer.name, generator), []).append(run)
            say(f"  {peer.name}: {load.name}, {generator}: {run['ops_per_s']:,.0f}/s")

    def results(self) -> dict[str, Any]:
        """Everything that a report contains."""
        args = self._args
        setup = Setup(Path(), args.durable, args.groups)
        order = [load.name for load in self._loads]
        found = [
            {"load": load, "peer": peer, "generator": generator, **figures(runs)}
            for (load, peer, generator), runs in self._runs.items()
        ]
        found.sort(key=lambda row: (order.index(row["load"]), -row["ops_per_s"]["median"]))
        return {
            "machine": self._machine,
            "conditions": {
                "nodes": 3,
                "durable": args.durable,
                "clients": args.clients,
                "value_bytes": args.value_bytes,
                "keys": args.keys,
                "groups": args.groups,
                "through": args.through,
                "seconds": args.seconds,
                "repeats": args.repeats,
            },
            "peers": {
                peer.name: {
                    "about": peer.about,
                    "version": peer.version(),
                    "linearizable": peer.linearizable,
                    "notes": list(peer.notes(setup)),
                }
                for peer in self._peers
            },
            "failed": self.failed,
            "figures": found,
        }


def choose(known: dict[str, Peer], asked: str | None) -> list[Peer]:
    """The peers in ``asked``, which all have to be installed; by default all that are installed."""
    if asked is None:
        return [peer for peer in known.values() if not peer.missing()]
    chosen = []
    for name in asked.split(","):
        peer = known.get(name)
        if peer is None:
            raise PeerError(f"there is no peer {name!r}; there are {', '.join(known)}")
        if missing := peer.missing():
            raise PeerError(f"{name}: {missing}; {peer.how_to_install()}")
        chosen.append(peer)
    return chosen


def show(known: dict[str, Peer]) -> None:
    """Print all peers (``--list``)."""
    for peer in known.values():
        missing = peer.missing()
        state = f"missing ({missing}): {peer.how_to_install()}" if missing else peer.version()
        print(f"{peer.name:<20}{state}\n{'':<20}{peer.about}")


def install(known: dict[str, Peer]) -> None:
    """Install the Debian packages of missing peers. ``PeerError``."""
    packages = sorted({each for peer in known.values() if peer.missing() for each in peer.packages})
    if not packages:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        raise PeerError(f"--install needs root and apt-get: apt-get install {' '.join(packages)}")
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}
    for command in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
        done = subprocess.run(
            ["apt-get", "-qq", *command], env=environment, capture_output=True, text=True
        )
        if done.returncode != 0 and command[0] == "install":
            raise PeerError(f"apt-get install {' '.join(packages)}: {done.stderr.strip()[-400:]}")


def say(text: str) -> None:
    """Print progress to standard error."""
    print(text, file=sys.stderr, flush=True)


def depths(text: str) -> list[int]:
    """Parse depths of pipelines, such as ``1,16``."""
    found = [int(part) for part in text.split(",")]
    if min(found) < 1:
        raise ValueError
    return found


def parser() -> argparse.ArgumentParser:
    """The options."""
    made = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    made.add_argument(
        "--peers", help="names, separated by commas (default: all that are installed)"
    )
    made.add_argument(
        "--peer-file", type=Path, action="append", default=[], help="a file with another peer"
    )
    made.add_argument("--list", action="store_true", help="list all peers")
    made.add_argument("--install", action="store_true", help="install missing peers, as root")
    kept = made.add_mutually_exclusive_group()
    kept.add_argument(
        "--durable", action="store_true", help="writes are on disk when they are acknowledged"
    )
    kept.add_argument("--memory", action="store_true", help="nothing has to be on disk (default)")
    made.add_argument("--clients", type=int, default=50)
    made.add_argument("--pipeline", type=depths, default=[1, 16], metavar="N[,N]")
    made.add_argument("--value-bytes", type=int, default=100)
    made.add_argument("--keys", type=int, default=10_000)
    made.add_argument(
        "--groups", type=int, default=1, help="number of Raft groups, for peers that have some"
    )
    made.add_argument(
        "--through",
        choices=[each.value for each in Through],
        default=Through.LEADER.value,
        help="nodes to which clients connect: the leader (default), one follower, or all",
    )
    made.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    made.add_argument("--warm-up", type=float, default=1.0, help="seconds before each")
    made.add_argument("--repeats", type=int, default=3, help="number of turns")
    made.add_argument(
        "--data-dir", type=Path, help="directory for durable data (default: temporary)"
    )
    made.add_argument("--out", type=Path, metavar="DIR", help="directory for the reports")
    made.add_argument(
        "--redraw", type=Path, metavar="JSON", help="write the reports of an earlier run again"
    )
    return made


def main() -> int:
    """Measure, print the table, write the reports."""
    args = parser().parse_args()
    # SIGTERM raises an exception, so that servers are stopped and their data is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        if args.redraw is not None:
            print(report.write(json.loads(args.redraw.read_text()), args.out))
            return 0
        known = load_peers(args.peer_file)
        if args.install:
            install(known)
        if args.list:
            show(known)
            return 0
        comparison = Comparison(choose(known, args.peers), args)
    except PeerError as error:
        say(f"compare.py: {error}")
        return 2
    for name, peer in known.items():
        if missing := peer.missing():
            say(f"{name} is left out: {missing}; {peer.how_to_install()}")
    if os.getloadavg()[0] > machine.QUIET:
        say(f"The load average is {os.getloadavg()[0]:.1f}: other work will disturb the figures.")
    for number in range(args.repeats):
        say(f"turn {number + 1} of {args.repeats}")
        comparison.turn(number)
        if args.out is not None:
            report.write_json(comparison.results(), args.out)
    print(report.write(comparison.results(), args.out))
    return 1 if comparison.failed else 0


if __name__ == "__main__":
    sys.exit(main())
