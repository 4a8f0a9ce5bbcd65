"""The measurements of ``publish.py``: one function per section, which calls a benchmark script.

Each function takes ``quick``, which selects one short round. It returns the runs and the parameters
that the page states. Together, the full runs must take less than 25 minutes on 2 cores.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from importlib.metadata import version
from typing import Any

import compare
import everyday
import failover
import http_requests
import large_keyspace
import memory
import pytest
import python_client
import scale_out
from systems import first_output_line, load_systems

from measuring import labels, prerequisites
from measuring.stats import Runs
from tests.support.clients import packages

Measured = tuple[Runs, dict[str, Any]]

CLIENTS = 48
"""Number of concurrent clients. It divides evenly among three nodes."""
COMMANDS = (
    *("GET", "GET, pipeline 16", "SET", "SET, pipeline 16", "HGETALL", "HINCRBY"),
    *("Rate-limit script", "Rate-limit script, pipeline 16", "Lock and release"),
)
SHAPES = (
    *("string, 10 B", "string, 10 B, TTL", "string, 100 B", "string, 1 KB", "hash, 3 fields"),
    *("hash, 1,000", "set, 100", "set of integers, 100", "sorted set, 128", "sorted set, 1,000"),
    *("list, 1,000", "stream, 1,000"),
)
"""The value types and sizes whose memory use is published: common ones, and those that Redis
encodes more compactly.
"""


def measure_http(quick: bool) -> Measured:
    """Measure HTTP requests on raftcache and etcd."""
    parameters = {"rounds": 1 if quick else 3, "seconds": 1 if quick else 2, "connections": CLIENTS}
    only = ["get", "put", "compare_and_set", "idempotent_put"]
    args = http_requests.build_parser().parse_args(["--only", *only])
    vars(args).update(parameters)
    sizes = {"keys": http_requests.KEYS, "value_bytes": len(http_requests.VALUE)}
    return http_requests.measure(args), parameters | sizes


def measure_near_cache(quick: bool) -> Measured:
    """Measure the Python client and redis-py."""
    parameters = {"rounds": 1 if quick else 7, "requests": 50 if quick else 400, "holders": 10}
    args = python_client.build_parser().parse_args([])
    vars(args).update(parameters)
    return python_client.measure(args), parameters


def _measure_loads(titles: tuple[str, ...], rounds: int, seconds: float) -> Measured:
    loads = everyday.all_loads()
    runs = everyday.measure([loads[title] for title in titles], rounds, seconds, CLIENTS)
    sizes = {"keys": everyday.KEYS, "value_bytes": len(everyday.VALUE)}
    return runs, {"rounds": rounds, "seconds": seconds, "connections": CLIENTS, **sizes}


def measure_commands(quick: bool) -> Measured:
    """Measure commands and scripts on raftcache and Redis."""
    return _measure_loads(COMMANDS, *((1, 0.3) if quick else (3, 0.6)))


def measure_large_writes(quick: bool) -> Measured:
    """Measure large writes on new servers, because their snapshots would disturb other loads."""
    return _measure_loads(("MSET of 10", "SET of 50 KB"), *((1, 0.5) if quick else (3, 1.0)))


def measure_queues(quick: bool) -> Measured:
    """Measure job queue libraries on raftcache and Redis."""
    rounds = 1 if quick else 3
    jobs = {name: n // 10 if quick else n for name, (_, n) in everyday.JOB_PROGRAMS.items()}
    return everyday.measure_jobs(jobs, rounds), {"rounds": rounds, "jobs": jobs}


def measure_latency(quick: bool) -> Measured:
    """Measure the latency of durable writes and of reads, with one client and with many."""
    rounds, seconds, keys = (1, 0.5, 100) if quick else (3, 1.0, 1000)
    common = f"--durable --pipeline 1 --clients 1,{CLIENTS} --keys {keys} --seconds {seconds}"
    systems, comparisons = load_systems(), {}
    for label, system, options in (
        (labels.DEMO, "raftcache-http", "--groups 0 --through all"),
        (labels.ONE_GROUP, "raftcache-http", "--groups 1 --through leader"),
        (labels.ETCD_ALL, "etcd", "--through all"),
        (labels.WAIT_ON_DISK, "redis-wait", "--through all"),
    ):
        args = compare.build_parser().parse_args(f"{common} --warm-up 0.2 {options}".split())
        comparisons[label] = compare.Comparison([systems[system]], args)
    order = list(comparisons.values())
    for number in range(rounds):
        for comparison in order[number:] + order[:number]:
            comparison.run_round(number)
    runs: Runs = {load.name: {} for load in compare.build_loads(args)}
    for label, comparison in comparisons.items():
        results = comparison.results()
        measured = {row["load"]: row["runs"] for row in results["measurements"]}
        failure = [{"errors": 1, "first_error": text} for text in results["failed"].values()]
        for load, deployments in runs.items():
            completed = measured.get(load, [])
            deployments[label] = completed + failure * (rounds - len(completed))
    return runs, {"rounds": rounds, "seconds": seconds, "keys": keys}


def measure_failover(quick: bool) -> Measured:
    """Measure the interruption of writes after the leader fails."""
    trials = 1 if quick else 5
    return failover.measure(trials), {"rounds": trials}


def measure_memory(quick: bool) -> Measured:
    """Measure the bytes per key in raftcache and Redis."""
    megabytes = 1 if quick else 8
    return memory.measure(SHAPES, megabytes), {"megabytes": megabytes}


def measure_scale_out(quick: bool) -> Measured:
    """Measure capacity and throughput with 3, 6 and 12 nodes."""
    flags = "--rounds 1 --seconds 1 --max-memory 16mb" if quick else ""
    args = scale_out.build_parser().parse_args(flags.split())
    sizes = {"connections": scale_out.CONNECTIONS_PER_NODE, "bytes": scale_out.FILLER_BYTES}
    return scale_out.measure(args), vars(args) | sizes


def measure_large_keyspace(quick: bool) -> Measured:
    """Measure latency and prefix operations beside millions of keys."""
    flags = "--strings 10000 --hashes 10000 --expiring 10000 --seconds 0.5" if quick else ""
    args = large_keyspace.build_parser().parse_args(flags.split())
    return large_keyspace.measure(args), vars(args)


SECTIONS: dict[str, tuple[Callable[[bool], Measured], tuple[str, ...]]] = {
    "http": (measure_http, ("wrk", "etcd")),
    "near-cache": (measure_near_cache, ("redis-server",)),
    "commands": (measure_commands, ("redis-server",)),
    "queues": (measure_queues, ("redis-server",)),
    "latency": (measure_latency, ("redis-server", "etcd")),
    "failover": (measure_failover, ()),
    "memory": (measure_memory, ("redis-server", "redis-cli")),
    "large-writes": (measure_large_writes, ("redis-server",)),
    "scale-out": (measure_scale_out, ("wrk",)),
    "large-keyspace": (measure_large_keyspace, ()),
}
"""The function of each section, and the programs that it needs."""


def prepare(names: list[str]) -> dict[str, str]:
    """Install what the named sections need, and return the versions of that software.

    Raises:
        PrerequisiteError: Something is missing and cannot be installed.
    """
    programs = {program for name in names for program in SECTIONS[name][1]}
    prerequisites.require(programs)
    systems, versions = load_systems(), {"raftcache": version("raftcache")}
    if "etcd" in programs:
        versions["etcd"] = systems["etcd"].version()
    if "redis-server" in programs:
        versions["Redis"] = systems["redis-standalone"].version()
    if "wrk" in programs:
        versions["wrk"] = first_output_line("wrk", "--version").split()[1].rpartition("/")[2]
    if "near-cache" in names:
        versions |= {"redis-py": version("redis"), "hiredis": version("hiredis")}
    if "queues" in names:
        try:
            python, (node, directory) = packages.python(), packages.node()
        except pytest.skip.Exception as error:
            raise prerequisites.PrerequisiteError(str(error)) from None
        manifest = json.loads((directory / "node_modules/bullmq/package.json").read_text())
        versions["Node.js"] = first_output_line(str(node), "--version").removeprefix("v")
        versions["BullMQ"] = manifest["version"]
        for library in ("Celery", "RQ"):
            code = f"import importlib.metadata as m; print(m.version({library!r}))"
            versions[library] = first_output_line(str(python), "-c", code)
    return versions
