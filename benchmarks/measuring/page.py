"""The benchmark page and the README's Performance section, rendered from saved results.

The text in this module describes only the method. Every result must come from the data.
"""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from . import chart, labels
from .stats import (
    Runs,
    error_messages,
    format_rate,
    format_spread,
    markdown_table,
    metric_table,
    metric_values,
)

PAGE = "docs/reference/benchmarks.md"
RESULTS = "benchmarks/benchmarks.json"
IMAGES = "docs/images/benchmarks"
README = "README.md"
README_BEGIN = "<!-- begin: written by `make bench` -->\n"
README_END = "<!-- end: written by `make bench` -->\n"
SECTIONS = (
    *("http", "near-cache", "commands", "queues"),
    *("latency", "failover", "memory", "large-writes", "scale-out", "large-keyspace"),
)
MAX_BUSY_SHARE = 0.05
"""Maximum fraction of the CPU capacity that other processes may use during a benchmark section.

The same limit applies to steal time.
"""
PERCENTILES = {"p50_ms": "p50", "p99_ms": "p99", "p999_ms": "p99.9"}
HTTP_TITLE = "Requests per second against etcd's HTTP gateway, three nodes, synced to disk"
_WIDTH = 120

Json = dict[str, Any]


def busy_reason(other_cpu: float, steal: float) -> str:
    """Describe the background load if it is too high, or return an empty string."""
    if max(other_cpu, steal) <= MAX_BUSY_SHARE:
        return ""
    return f"the machine was busy (other processes {other_cpu:.1%}, steal time {steal:.1%})"


def defects(section: Json) -> list[str]:
    """Return the reasons why the results of a section should not be published."""
    reasons = [busy_reason(section["other_cpu"], section["steal"])]
    if "failure" in section:
        reasons.append(f"the measurement failed ({section['failure']})")
    elif error_messages(section["runs"]):
        reasons.append("some requests or runs failed")
    if section["dirty"]:
        reasons.append("the tree had uncommitted changes")
    if not section["c_extension"]:
        reasons.append("the C extension was disabled")
    return [reason for reason in reasons if reason]


def warnings(results: Json) -> list[str]:
    """Return one sentence for each section that is missing or has defects."""
    found = ["This is a smoke test with one short round."] if results["quick"] else []
    for name in SECTIONS:
        section = results["sections"].get(name)
        if reasons := ["not measured"] if section is None else defects(section):
            found.append(f"Section `{name}`: {'; '.join(reasons)}.")
    return found


def _wrap(text: str, indent: str = "", hanging: str = "") -> str:
    """Fill a paragraph. No line ends inside code or a link, or between a number and its unit."""
    unbreakable = r"`.*?`|\[.*?\]|\d (?:ms|µs|s)\b"
    joined = re.sub(unbreakable, lambda x: x[0].replace(" ", "\0"), " ".join(text.split()))
    lines = textwrap.wrap(
        joined, _WIDTH, initial_indent=indent, subsequent_indent=hanging or indent,
        break_long_words=False, break_on_hyphens=False,
    )  # fmt: skip
    return "\n".join(lines).replace("\0", " ")


def _bullets(*items: str, indent: str = "") -> str:
    return "\n".join(_wrap(item, indent + "- ", indent + "  ") for item in items)


def _panels(runs: Runs, metric: str, unit: str = "") -> dict[str, chart.Bars]:
    return {
        workload + unit: {name: metric_values(each, metric) for name, each in deployments.items()}
        for workload, deployments in runs.items()
    }


def _select(runs: Runs, *workloads: str) -> Runs:
    return {workload: runs[workload] for workload in workloads if workload in runs}


def _ratio_table(runs: Runs, metric: str, unit: str, *pairs: tuple[str, str]) -> str:
    """Format a table of the ratios between each pair of deployments, computed per round."""
    rows = []
    for workload, deployments in runs.items():
        rows.append([workload])
        for first, second in pairs:
            rounds = zip(deployments[first], deployments[second], strict=True)
            ratios = [a[metric] / b[metric] for a, b in rounds if a.get(metric) and b.get(metric)]
            rows[-1].append(format_spread(ratios))
    return markdown_table([unit, *(f"{first} / {second}" for first, second in pairs)], rows)


def _tabs(tables: dict[str, str]) -> str:
    return "\n\n".join(
        f'=== "{name}"\n\n{textwrap.indent(table, "    ")}' for name, table in tables.items()
    )


def _throughput_tabs(runs: Runs, noun: str, *pairs: tuple[str, str]) -> dict[str, str]:
    cpu = f"CPU time of all servers per {noun} in µs"
    return {
        "Throughput": metric_table(runs, "ops_per_s", f"{noun.title()}s per second"),
        "Ratios": _ratio_table(runs, "ops_per_s", "Ratio of throughput", *pairs),
        "Server CPU": metric_table(runs, "server_cpu_us_per_op", cpu),
    }


def _latency_tabs(runs: Runs) -> dict[str, str]:
    return {name: metric_table(runs, key, f"{name} in ms") for key, name in PERCENTILES.items()}


def _load(parameters: Json) -> str:
    return (
        "{connections} connections use {keys:,} keys with {value_bytes}-byte values, in {rounds}"
        " rounds of {seconds} s."
    ).format(**parameters)


_REDIS_PAIRS = (
    (labels.DEMO, labels.WAIT_ON_DISK),
    (labels.IN_MEMORY, labels.WAIT_IN_MEMORY),
    (labels.DEMO, labels.REDIS),
    (labels.IN_MEMORY, labels.REDIS),
)


class Page:
    """The text of the page, and the arguments of ``chart.draw`` for each image that it shows."""

    def __init__(self, results: Json) -> None:
        self._results = results
        self.charts: dict[str, tuple[str, dict[str, chart.Bars], int]] = {}
        blocks = self._introduction()
        for heading, name, render in (
            ("HTTP compared with etcd", "http", self._http),
            ("Near cache", "near-cache", self._near_cache),
            ("Redis commands and scripts", "commands", self._commands),
            ("Job queue libraries", "queues", self._queues),
            ("Latency", "latency", self._latency),
            ("Failover time", "failover", self._failover),
            ("Scale-out", "scale-out", self._scale_out),
            ("Large keyspaces", "large-keyspace", self._large_keyspace),
            ("Bytes per key", "memory", self._memory),
            ("Slow cases", "large-writes", self._slow_cases),
        ):
            blocks.append(f"## {heading}")
            if runs := self._runs(name):
                blocks += render(runs, results["sections"][name]["parameters"])
                if errors := error_messages(runs):
                    blocks += ['!!! warning "Errors"', _bullets(*errors, indent="    ")]
            else:
                blocks.append("This section was not measured.")
        self.text = "\n\n".join([*blocks, *self._environment()]) + "\n"

    def _runs(self, section: str) -> Runs:
        return self._results["sections"].get(section, {}).get("runs", {})

    def _chart(self, name: str, title: str, panels: dict[str, chart.Bars], columns: int = 2) -> str:
        self.charts[name] = title, panels, columns
        return f"![Bar chart: {title}](../images/benchmarks/{name}.svg)"

    def _introduction(self) -> list[str]:
        results, host = self._results, self._results["machine"]
        dates = sorted({section["started"][:10] for section in results["sections"].values()})
        blocks = [
            "# Benchmarks",
            "<!-- Written by `make bench`. The text is in benchmarks/measuring/page.py. -->",
            _wrap(f"""These results are for commit `{results["commit"][:8]}`, measured on
                {" and ".join(dates)} with `make bench`. All servers and the load generator shared
                {host["cores"]} cores of [one machine](#environment), so the results include
                competition for the CPU and the disk, but no network latency. Each figure is the
                median of alternating rounds, followed by the minimum and maximum.
                [Benchmarking](../development/benchmarking.md) describes the method."""),
        ]
        if found := warnings(results):
            blocks += ['!!! warning "Unreliable results"', _bullets(*found, indent="    ")]
        rows = [
            (
                labels.DEMO,
                "`make demo`: three nodes, four groups with one leader",
                "Synced to disk",
                "All nodes",
            ),
            (labels.ONE_GROUP, "Three nodes, one group", "Synced to disk", "The leader"),
            (labels.IN_MEMORY, "Three nodes, one group", "Memory", "The leader"),
            ("etcd", "Three members", "Synced to disk", "All members, or the leader"),
            (
                "Redis WAIT",
                "A primary and two replicas, with `WAIT 1` after each write or pipeline of writes",
                "Memory, or disk with `appendfsync always`",
                "The primary",
            ),
            ("Redis replicas", "The same, without `WAIT`", "The same", "The primary"),
            (labels.REDIS, "One server", "Memory", "The server"),
        ]
        return [
            *blocks,
            markdown_table(("Deployment", "Servers", "Storage", "Clients connect to"), rows, 4),
            _wrap("""One group with all clients on its leader is raftcache's best case on one
                machine: no request is forwarded, and all writes share log entries. raftcache and
                etcd are linearizable. Redis is not, and can
                [lose acknowledged writes](../concepts/comparison.md) in a failover, even with
                `WAIT`."""),
        ]

    def _http(self, runs: Runs, parameters: Json) -> list[str]:
        pairs = (labels.DEMO, labels.ETCD_ALL), (labels.ONE_GROUP, labels.ETCD_LEADER)
        tabs = _throughput_tabs(runs, "request", *pairs)
        tabs["Load generator"] = metric_table(runs, "client_cpu", "Cores used by wrk")
        return [
            _wrap(f"{_load(parameters)} `wrk` sends the requests and verifies every response."),
            self._chart("http", HTTP_TITLE, _panels(runs, "ops_per_s")),
            _tabs(tabs),
            _wrap("""etcd is measured through its HTTP gateway, which translates each request to
                gRPC. Its native gRPC clients avoid that cost. On etcd, `If-Match` is a transaction
                with a comparison, and an `Idempotency-Key` is a transaction that also checks and
                writes a second key."""),
        ]

    def _near_cache(self, runs: Runs, parameters: Json) -> list[str]:
        calls = {name: each for name, each in runs.items() if name != labels.HELD_WRITE}
        reads = _panels(_select(runs, "Read", "Read, asyncio"), "us")
        return [
            _wrap(f"""One Python process makes one call at a time, in {parameters["rounds"]} rounds.
                raftcache has the demo's settings. A hit in the
                [near cache](../develop/near-cache.md) is linearizable and sends no request. In
                return, a write must revoke the copies, which is one of the
                [slow cases](#slow-cases)."""),
            self._chart("near-cache", "Microseconds per read in Python (lower is better)", reads),
            _tabs(
                {
                    "Duration": metric_table(calls, "us", "Duration in µs"),
                    "Client CPU": metric_table(calls, "cpu_us", "Client CPU time in µs"),
                }
            ),
        ]

    def _commands(self, runs: Runs, parameters: Json) -> list[str]:
        title = "Redis protocol requests per second (higher is better)"
        return [
            _wrap(f"""{_load(parameters)} Hashes have 10 fields. The rate-limit script calls `INCR`
                and, for a new key, `PEXPIRE`. A lock is redis-py's `SET NX PX` and its release
                script, which count as two requests. `WAIT` is not counted as a request."""),
            self._chart("commands", title, _panels(runs, "ops_per_s")),
            _tabs(_throughput_tabs(runs, "request", *_REDIS_PAIRS) | _latency_tabs(runs)),
            _wrap("""With pipelining, the latency is that of the whole pipeline. The load generator
                is one Python process, which limits the highest rates. The throughput of Redis alone
                is therefore a lower bound, and the ratios to it favor raftcache. For the difference
                in cost, compare the server CPU time."""),
        ]

    def _queues(self, runs: Runs, parameters: Json) -> list[str]:
        pairs = (
            (labels.DEMO, labels.REPLICAS_ON_DISK),
            (labels.IN_MEMORY, labels.REPLICAS_IN_MEMORY),
        )
        jobs = parameters["jobs"]
        return [
            _wrap(f"""Each library enqueues and processes trivial jobs in one process, in
                {parameters["rounds"]} rounds. It connects to the leader or primary."""),
            _bullets(
                f"BullMQ adds {jobs['BullMQ']:,} jobs in bulk, and processes 50 at a time.",
                f"Celery sends {jobs['Celery']:,} tasks one at a time, and waits for each result.",
                f"RQ enqueues {jobs['RQ']:,} jobs one at a time, and then runs one worker.",
            ),
            _wrap("""These libraries do not send `WAIT`, so Redis replicates asynchronously here and
                replies before a replica has the job. raftcache waits for a majority."""),
            self._chart(
                "queues", "Jobs per second (higher is better)", _panels(runs, "ops_per_s"), 3
            ),
            _tabs(_throughput_tabs(runs, "job", *pairs, *_REDIS_PAIRS[2:])),
        ]

    def _latency(self, runs: Runs, parameters: Json) -> list[str]:
        runs = {
            name.replace("SET", "Write").replace("GET", "Read"): each for name, each in runs.items()
        }
        panels = {
            f"{workload}: {name}": _panels(runs, metric)[workload]
            for workload in runs
            for metric, name in PERCENTILES.items()
        }
        samples = metric_table(runs, "operations", "Requests per round")
        return [
            _wrap(
                """raftcache and etcd are measured over HTTP, and all systems sync writes to disk.
                Clients use {keys:,} keys, in {rounds} rounds of {seconds} s. A single client
                connects to the leader. Each client sends its next request when it has received a
                response, so a stall delays only the requests in flight. With few samples,
                p99.9 is close to the maximum.""".format(**parameters)
            ),
            self._chart("latency", "Latency in milliseconds (lower is better)", panels, 3),
            _tabs(_latency_tabs(runs) | {"Samples": samples}),
        ]

    def _failover(self, runs: Runs, parameters: Json) -> list[str]:
        gaps, failed = (
            {name: metric_values(each[labels.DEMO], metric) for name, each in runs.items()}
            for metric in ("gap_ms", "failed_requests")
        )
        rows = [(name, format_spread(gaps[name]), f"{sum(failed[name]):,}") for name in runs]
        title = "Milliseconds without writes after the leader fails (lower is better)"
        return [
            _wrap(f"""With the demo's settings, one node leads all groups. It receives a signal
                while clients write to every group through the other two nodes, with a timeout of
                250 ms. The result is the longest time for which any group acknowledged no write.
                There are {parameters["rounds"]} trials of each
                [failure](../concepts/failure-modes.md#leader-failure)."""),
            self._chart("failover", title, {"": gaps}, 1),
            markdown_table(("Failure", "Time in ms", "Failed requests in all trials"), rows),
        ]

    def _scale_out(self, runs: Runs, parameters: Json) -> list[str]:
        held = _select(runs, labels.KEYS_HELD)
        loads = {name: each for name, each in runs.items() if name not in held}
        panels = _panels(loads, "ops_per_s") | _panels(held, "keys")
        tabs = _throughput_tabs(loads, "request", ("6 nodes", "3 nodes"), ("12 nodes", "3 nodes"))
        return [
            _wrap(
                """One cluster grows from 3 to 6 to 12 nodes, and from 2 to 4 to 8 groups. Each node
                has {quota:.0%} of a core, `max_memory = {max_memory}` and {connections} HTTP
                connections, in {rounds} rounds of {seconds} s. *Routed* requests go to a node that
                can serve them, as those of the Python client do. The others go to any node, as
                behind a load balancer. Capacity is measured with {bytes:,}-byte values.""".format(
                    **parameters
                )
            ),
            self._chart("scale-out", "Throughput and capacity (higher is better)", panels),
            _tabs(tabs | {"Capacity": metric_table(held, "keys", "Keys")}),
        ]

    def _large_keyspace(self, runs: Runs, parameters: Json) -> list[str]:
        prefixes = {name: each for name, each in runs.items() if "10 keys" in name}
        loads = {name: each for name, each in runs.items() if name not in prefixes}
        units = {"p99_ms": "p99", "p50_ms": "p50", "max_ms": "Maximum"}
        return [
            _wrap(
                """Clients send {rate} HTTP requests per second to three nodes, half of them writes.
                Each case is one run of up to {seconds} s. State checks and snapshots run on all
                replicas at once, and {expiring:,} keys expire at the same time. The second cluster
                starts just after the files of the first were deleted, which can disturb its first
                case. Use the lower result for an empty cluster as the baseline.""".format(
                    **parameters
                )
            ),
            _tabs({name: metric_table(loads, key, f"{name} in ms") for key, name in units.items()}),
            "Listing and deleting keys by prefix takes the following time:",
            metric_table(prefixes, "ms", "Duration in ms"),
        ]

    def _memory(self, runs: Runs, parameters: Json) -> list[str]:
        resident, charged = "raftcache, resident", "raftcache, charged"
        compared = {
            shape: {"raftcache": each[resident], "Redis": each["Redis"]}
            for shape, each in runs.items()
        }
        pairs = (resident, "Redis"), (charged, resident)
        return [
            _wrap(f"""One replica stores {parameters["megabytes"]} MB of each kind of value, once.
                Keys have 16 bytes. A number without a unit counts the elements, which have 10
                bytes. *Resident* is the growth of the process, *charged* is what counts toward
                `max_memory`, and *Redis* is the growth of its `used_memory`. The Raft log is
                [not included](../operate/sizing.md#memory)."""),
            self._chart("memory", "Bytes per key (lower is better)", _panels(compared, "bytes"), 3),
            _tabs(
                {
                    "Bytes": metric_table(runs, "bytes", "Bytes per key"),
                    "Ratios": _ratio_table(runs, "bytes", "Ratio of bytes", *pairs),
                }
            ),
        ]

    def _slow_cases(self, runs: Runs, parameters: Json) -> list[str]:
        requests = runs | _select(self._runs("commands"), "Rate-limit script")
        held = _select(self._runs("near-cache"), labels.HELD_WRITE)
        panels = _panels(requests, "ops_per_s", ": requests/s")
        panels |= _panels(_select(self._runs("queues"), "RQ"), "ops_per_s", ": jobs/s")
        title = "Throughput in the slow cases (higher is better)"
        return [
            "These workloads need extra copying or coordination:",
            _bullets(
                "`MSET` of 10 random keys is a [transaction](../concepts/transactions.md) across"
                " groups with the demo's settings.",
                "A 50 KB value is copied to the log of each replica, and again in each snapshot.",
                "Without pipelining, a client waits for one round of replication per script.",
                "RQ sends several writes per job, and waits for one reply after another.",
                "A write to a key in near caches waits until each *holder*, a process with a copy,"
                " has acknowledged the revocation. The holders share the cores with the nodes.",
            ),
            _wrap(
                """`MSET` and the 50 KB values use {connections} connections, in {rounds} rounds of
                {seconds} s. The other results are from the sections above.""".format(**parameters)
            ),
            self._chart("slow-cases", title, panels),
            _tabs(_throughput_tabs(requests, "request", *_REDIS_PAIRS) | _latency_tabs(requests)),
            *([metric_table(held, "us", "Duration in µs")] if held else []),
        ]

    def _environment(self) -> list[str]:
        results = self._results
        software = ", ".join(f"{name} {number}" for name, number in results["versions"].items())
        rows = [
            (
                f"`{name}`",
                f"`{section['command']}`",
                section["started"][:16].replace("T", " "),
                f"{section['seconds']:.0f} s",
                f"{section['other_cpu']:.1%}",
                f"{section['steal']:.1%}",
            )
            for name in SECTIONS
            if (section := results["sections"].get(name))
        ]
        headers = "Section", "Command", "Start (UTC)", "Duration", "Other processes", "Steal time"
        return [
            "## Environment",
            _bullets(
                f"Commit: `{results['commit']}`",
                "Hardware: {cores} cores ({cpu}), {memory_gib} GiB".format(**results["machine"]),
                "Software: Linux {kernel}, Python {python}, ".format(**results["machine"])
                + software,
                f"Raw results of every round: `{RESULTS}`",
            ),
            _wrap(f"""The last two columns are the shares of the CPU capacity that unrelated
                processes and the hypervisor took. Above {MAX_BUSY_SHARE:.0%}, a section counts as
                unreliable."""),
            markdown_table(headers, rows, 3),
        ]


def render_readme(results: Json, readme: str) -> str:
    """Return ``readme`` with the text between its markers replaced."""

    def median(section: str, workload: str, name: str, metric: str = "ops_per_s") -> str:
        runs = results["sections"].get(section, {}).get("runs", {})
        values: Sequence[float] = metric_values(runs.get(workload, {}).get(name, ()), metric)
        return format_rate(statistics.median(values)) if values else "n/a"

    def versus(section: str, workload: str, other: str = labels.WAIT_ON_DISK) -> str:
        own, theirs = (median(section, workload, name) for name in (labels.DEMO, other))
        return f"{own} against {theirs}"

    hit_us = median("near-cache", "Read", labels.NEAR_HIT, "us")
    gap_ms = median("failover", "Crash (SIGKILL)", labels.DEMO, "gap_ms")
    text = f"""Servers and clients share {results["machine"]["cores"]} cores. With the demo's
        settings, a near cache hit takes {hit_us} µs, and writes resume {gap_ms} ms after the
        leader crashes. `SET` reaches {median("commands", "SET", labels.DEMO)} per second,
        against {median("commands", "SET", labels.WAIT_ON_DISK)} for Redis on disk with two
        replicas and `WAIT 1`. The slow cases include unpipelined scripts
        ({versus("commands", "Rate-limit script")}), cross-group `MSET`
        ({versus("large-writes", "MSET of 10")}) and RQ jobs
        ({versus("queues", "RQ", labels.REPLICAS_ON_DISK)} without `WAIT`). See
        [Benchmarks]({PAGE}) for all results of commit `{results["commit"][:8]}`."""
    if warnings(results):
        text += " **That page marks some as unreliable.**"
    caption = """*The chart shows etcd's HTTP gateway, which is slower than its native gRPC, and the
        demo's settings, which are faster than raftcache's defaults. Both favor raftcache.*"""
    image = f"![Bar chart: {HTTP_TITLE}]({IMAGES}/http.svg)\n{_wrap(caption)}\n\n"
    if "runs" not in results["sections"].get("http", ()):
        image = ""
    start, end = readme.index(README_BEGIN) + len(README_BEGIN), readme.index(README_END)
    return f"{readme[:start]}{image}{_wrap(text)}\n{readme[end:]}"


def write(results: Json, root: Path, readme: str) -> None:
    """Write the page, its charts and the updated text of ``readme`` under ``root``."""
    page = Page(results)
    for image in (root / IMAGES).glob("*.svg"):
        image.unlink()
    for name, arguments in page.charts.items():
        chart.draw(root / IMAGES / f"{name}.svg", *arguments)
    (root / PAGE).parent.mkdir(parents=True, exist_ok=True)
    (root / PAGE).write_text(page.text)
    (root / README).write_text(render_readme(results, readme))
