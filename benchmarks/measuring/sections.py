"""The measurements of ``publish.py``: one function per section, which calls a benchmark script.

Each function takes ``quick``, which selects one short round. It returns the runs and the parameters
that the page states. Together, the full runs must take less than 40 minutes on 2 cores.
"""

import json
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from typing import Any

import client_calls
import compare
import failover
import job_queues
import memory
import operations
import overload
import payload
import pytest
import python_client
import scale_out
import small_keys

from measuring.load import RETRIES, TIMEOUT_S
from measuring.prerequisites import program, run, version_of
from measuring.stats import BenchmarkError, Runs
from tests.support.clients import packages

Measured = tuple[Runs, dict[str, Any]]

SHAPES = (
    *("string, 10 B", "string, 10 B, TTL", "string, 100 B", "string, 1 KB", "hash, 3 fields"),
    *("hash, 1,000", "set, 100", "set of integers, 100", "sorted set, 128", "sorted set, 1,000"),
    *("list, 1,000", "stream, 1,000"),
)
"""The value types and sizes whose memory use is published: common ones, and those that Valkey
encodes more compactly.
"""


def measure_suite(name: str, quick: bool) -> Measured:
    suite = compare.SUITES[name]
    rounds, seconds = (1, 0.3) if quick else (suite.rounds, suite.seconds)
    parameters = {"rounds": rounds, "seconds": seconds, "round_trip_ms": suite.round_trip_ms}
    load = next(iter(suite.loads.values()))
    parameters |= {x: getattr(load, x) for x in ("clients", "keys", "value_bytes", "rate")}
    return compare.measure(name, rounds, seconds), parameters


def measure_operations(quick: bool) -> Measured:
    rounds, seconds = (1, 0.2) if quick else (operations.ROUNDS, operations.SECONDS)
    load = {"clients": operations.CLIENTS, "keys": operations.KEYS}
    parameters = {"rounds": rounds, "seconds": seconds, "value_bytes": len(operations.VALUE)}
    calls = {name: each.etcd_name for name, each in operations.OPERATIONS.items()}
    return operations.measure(rounds, seconds), parameters | load | {"etcd_calls": calls}


def measure_client(quick: bool) -> Measured:
    rounds, seconds = (1, 0.05) if quick else (client_calls.ROUNDS, client_calls.SECONDS)
    parameters = {"rounds": rounds, "seconds": seconds, "tasks": client_calls.TASKS}
    return client_calls.measure(rounds, seconds), parameters


def measure_near_cache(quick: bool) -> Measured:
    parameters = {"rounds": 1 if quick else 5, "requests": 50 if quick else 400, "holders": 10}
    args = python_client.build_parser().parse_args([])
    vars(args).update(parameters)
    return python_client.measure(args), parameters


def measure_queues(quick: bool) -> Measured:
    rounds = 1 if quick else 3
    jobs = {name: count // 10 if quick else count for name, count in job_queues.JOBS.items()}
    return job_queues.measure(jobs, rounds), {"rounds": rounds, **jobs}


def measure_failover(quick: bool) -> Measured:
    trials = 1 if quick else 3
    return failover.measure(trials), {"rounds": trials}


def measure_overload(quick: bool) -> Measured:
    rounds, seconds = (1, 0.3) if quick else (overload.ROUNDS, overload.SECONDS)
    parameters = {"rounds": rounds, "seconds": seconds, "recovery_s": overload.RECOVERY_S}
    clients = {"pool": overload.POOL_SIZE, "timeout_s": TIMEOUT_S, "retries": RETRIES}
    return overload.measure(rounds, seconds), parameters | clients | {"quota": overload.QUOTA}


def measure_memory(quick: bool) -> Measured:
    megabytes = 1 if quick else 8
    return memory.measure(SHAPES, megabytes), {"megabytes": megabytes}


def measure_small_keys(quick: bool) -> Measured:
    rounds, keys = (1, 200_000) if quick else (small_keys.ROUNDS, small_keys.KEYS)
    sizes = {"key_bytes": small_keys.KEY_BYTES, "value_bytes": len(small_keys.VALUE)}
    return small_keys.measure(keys, rounds), {"rounds": rounds, "keys": keys, **sizes}


def measure_payload(quick: bool) -> Measured:
    gigabytes = 1
    data_sets = ["mixed"] if quick else [*payload.WORKLOADS]
    parameters = {"gigabytes": gigabytes, "step_percent": payload.STEP_PERCENT}
    return payload.measure(gigabytes * 2**30, data_sets), parameters


def measure_scale_out(quick: bool) -> Measured:
    flags = "--rounds 1 --max-memory 16mb" if quick else ""
    args = scale_out.build_parser().parse_args(["--seconds=1", *flags.split()])
    sizes = {"bytes": scale_out.FILLER_BYTES, "groups": [*scale_out.GROUPS.values()]}
    return scale_out.measure(args), vars(args) | sizes


SECTIONS: dict[str, Callable[[bool], Measured]] = {
    **{name: partial(measure_suite, name) for name in compare.SUITES},
    "operations": measure_operations,
    "client": measure_client,
    "queues": measure_queues,
    "near-cache": measure_near_cache,
    "failover": measure_failover,
    "overload": measure_overload,
    "memory": measure_memory,
    "small-keys": measure_small_keys,
    "payload": measure_payload,
    "scale-out": measure_scale_out,
}


def prepare(names: list[str]) -> dict[str, str]:
    """Install what the named sections need, and return the versions of that software."""
    versions = {"etcd": version_of(program("etcd")), "Valkey": version_of(program("valkey-server"))}
    versions |= {"redis-py": version("redis"), "hiredis": version("hiredis")}
    if "payload" in names:
        versions["memcached"] = version_of(program("memcached"))
    if "queues" in names:
        try:
            python = packages.python()
            node, directory = packages.node()
        except pytest.skip.Exception as error:
            raise BenchmarkError(str(error)) from None
        manifest = json.loads((directory / "node_modules/bullmq/package.json").read_text())
        versions |= {"Node.js": version_of(node), "BullMQ": manifest["version"]}
        for library in ("Celery", "RQ"):
            code = f"import importlib.metadata as m; print(m.version({library!r}))"
            versions[library] = run(python, "-c", code)
    return versions
