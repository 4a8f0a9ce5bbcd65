"""The ``bench`` command, which benchmarks a cluster or any Redis-compatible server."""

import json
import re
import sys
from collections.abc import Callable
from typing import Annotated

import typer
lazy import uvloop

from raftcache.common.terminal import echo
from raftcache.tools import http_client
lazy from raftcache.tools.event_loop import run_interruptible
lazy from raftcache.tools.loadgen.load import ServerAddress, measure, parse_address
lazy from raftcache.tools.loadgen.protocols import DIALECTS
lazy from raftcache.tools.loadgen.report import LoadResult
lazy from raftcache.tools.loadgen.workload import WORKLOADS, Workload

DEFAULT_ADDRESSES = {"resp": "127.0.0.1:6379", "http": "127.0.0.1:8001"}
_ENVIRONMENT = {"resp": "RAFTCACHE_RESP", "http": "RAFTCACHE_URLS"}


def bench(
    protocol: Annotated[str, typer.Option(metavar="resp|http", help="Protocol to use.")] = "resp",
    address: Annotated[
        list[str] | None,
        typer.Option(
            "--address",
            "-a",
            metavar="HOST:PORT",
            help="Node address. Repeat to distribute clients over several nodes. Use"
            " rediss://HOST:PORT, https://HOST:PORT or --cacert for TLS, and unix:/PATH for"
            " a Unix socket. Defaults to RAFTCACHE_RESP or RAFTCACHE_URLS, then to the"
            " members in --config, then to 127.0.0.1:6379 (RESP) or 127.0.0.1:8001 (HTTP).",
            show_default=False,
        ),
    ] = None,
    workload: Annotated[
        str,
        typer.Option(
            metavar="NAMES",
            help="Comma-separated workloads to run: set, get, mixed (90% reads) and incr.",
        ),
    ] = "set,get",
    clients: Annotated[
        int, typer.Option("--clients", "-c", min=1, max=20_000, help="Number of connections.")
    ] = 50,
    pipeline: Annotated[
        int, typer.Option("--pipeline", "-P", min=1, max=1000, help="Requests per pipeline.")
    ] = 1,
    value_size: Annotated[
        int, typer.Option(min=0, max=8 * 1024 * 1024, help="Value size in bytes.")
    ] = 100,
    keys: Annotated[
        int, typer.Option(min=1, max=10_000_000, help="Number of distinct keys.")
    ] = 10_000,
    zipf: Annotated[
        float,
        typer.Option(min=0.0, max=10.0, help="Zipf exponent for key popularity; 0 means uniform."),
    ] = 0.0,
    seconds: Annotated[
        float,
        typer.Option("--seconds", "-s", min=0.1, max=86_400, help="Duration of each workload."),
    ] = 5.0,
    warm_up: Annotated[
        float, typer.Option(min=0.0, max=3600, help="Warm-up time in seconds.")
    ] = 1.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
) -> None:
    """Measure the throughput and latency of a running cluster.

    Reads are linearizable. Workloads that read populate their keys first.
    """
    if protocol not in DIALECTS:
        raise typer.BadParameter(f"--protocol must be one of {', '.join(DIALECTS)}")
    names = [name.strip() for name in workload.split(",")]
    if unknown := [name for name in names if name not in WORKLOADS]:
        raise typer.BadParameter(
            f"unknown workload {unknown[0]!r}: expected one of {', '.join(WORKLOADS)}"
        )
    servers = _resolve_addresses(protocol, address)
    results = {}
    if not as_json:
        print(
            f"{protocol}, {clients} clients, pipeline {pipeline}, {value_size}-byte values,"
            f" {keys} keys"
        )
        print(f"{'':<8}{'ops/s':>12}{'p50 ms':>10}{'p99 ms':>10}{'p99.9 ms':>10}{'errors':>8}")
    for name in names:
        load = Workload(name, keys, value_size, zipf, pipeline)
        dialect = DIALECTS[protocol]
        progress = _progress_printer(name)
        measuring = measure(dialect, servers, load, clients, seconds, warm_up, progress)
        report = run_interruptible(measuring, uvloop.new_event_loop)
        _clear_progress()
        results[name] = summary = report.summary()
        if not as_json:
            print(
                f"{name:<8}{summary['ops_per_s']:>12,.0f}{summary['p50_ms']:>10.2f}"
                f"{summary['p99_ms']:>10.2f}{summary['p999_ms']:>10.2f}{summary['errors']:>8}"
            )
            if report.first_error:
                echo(f"        first error: {report.first_error}")
    if as_json:
        print(json.dumps(results, indent=2))
    raise typer.Exit(1 if any(each["errors"] for each in results.values()) else 0)


def _resolve_addresses(protocol: str, explicit: list[str] | None) -> list[ServerAddress]:
    texts = http_client.split_addresses(explicit, _ENVIRONMENT[protocol])
    texts = [re.sub("^redis(s?)://", r"http\1://", text) for text in texts]
    found = []
    for url in http_client.resolve_urls(protocol, texts, DEFAULT_ADDRESSES[protocol]):
        if url.startswith("unix:"):
            found.append(ServerAddress(url.removeprefix("unix:"), 0))
            continue
        try:
            host, port = parse_address(url.partition("://")[2])
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        found.append(
            ServerAddress(host, port, http_client.ssl_context() if "https:" in url else None)
        )
    return found


def _progress_printer(name: str) -> Callable[[str, float, LoadResult], None]:
    def show(phase: str, remaining: float, report: LoadResult) -> None:
        if sys.stderr.isatty():
            rate = f"{report.per_second:,.0f} ops/s" if report.latencies.count else ""
            sys.stderr.write(f"\r\x1b[K{name}: {phase} {remaining:4.1f} s  {rate}")
            sys.stderr.flush()

    return show


def _clear_progress() -> None:
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
