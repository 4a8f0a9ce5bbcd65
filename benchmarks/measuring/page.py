"""The benchmark page and the README's Performance section, rendered from saved results.

The text in this module describes only the method. Every result must come from the data.
"""

import re
import statistics
import textwrap
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

from . import chart, labels
from .stats import (
    Runs,
    cost_table,
    error_messages,
    format_rate,
    format_spread,
    markdown_table,
    metric_table,
    metric_values,
    round_ratios,
)

PAGE = "docs/reference/benchmarks.md"
RESULTS = "benchmarks/benchmarks.json"
IMAGES = "docs/images/benchmarks"
README = "README.md"
README_BEGIN = "<!-- begin: written by `make bench` -->\n"
README_END = "<!-- end: written by `make bench` -->\n"
SECTIONS = (
    *("throughput", "moderate", "latency", "delay", "full-cache", "commands", "large-values"),
    *("operations", "client", "queues", "near-cache", "failover", "overload", "payload", "memory"),
    *("small-keys", "scale-out"),
)
MAX_BUSY_SHARE = 0.05
"""Maximum fraction of the CPU capacity that other processes may use during a benchmark section.

The same limit applies to steal time.
"""
TITLE = "Requests per second on three nodes, with writes synced to disk"
_TABS = {
    "Throughput": "ops_per_s",
    "Server CPU": "server_cpu_us_per_op",
    "p50": "p50_ms",
    "p99": "p99_ms",
}
_RATIOS = (
    *product((labels.QUORUM, labels.LEASE), (labels.ETCD, labels.VALKEY)),
    *product((labels.LEASE, labels.ONE_GROUP), (labels.QUORUM,)),
)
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


def _runs(results: Json, section: str) -> Runs:
    """Return the runs of a section, with the read mode in the name of the default deployment."""
    return {
        workload: {labels.QUORUM if x == labels.RAFTCACHE else x: each[x] for x in each}
        for workload, each in results["sections"].get(section, {}).get("runs", {}).items()
    }


def _panels(runs: Runs, metric: str, names: dict[str, str]) -> dict[str, chart.Bars]:
    """Return the values of ``metric``. With ``names``, select and rename the deployments."""
    return {
        workload: {
            names.get(x, x): metric_values(each, metric)
            for x, each in deployments.items()
            if x in names or not names
        }
        for workload, deployments in runs.items()
    }


def _split(runs: Runs, workload: str) -> tuple[Runs, Runs]:
    """Return the other workloads, and ``workload``."""
    return {x: each for x, each in runs.items() if x != workload}, {workload: runs[workload]}


def _ratio_table(runs: Runs) -> str:
    measured = next(iter(runs.values())).keys()
    pairs = [pair for pair in _RATIOS if measured >= {*pair}]
    headers = (" / ".join(pair).replace("raftcache, ", "") for pair in pairs)
    rows = [
        [name, *(format_spread(round_ratios(each[a], each[b], "ops_per_s")) for a, b in pairs)]
        for name, each in runs.items()
    ]
    return markdown_table(["Ratio of throughput", *headers], rows)


def _tabs(runs: Runs, *names: str) -> list[str]:
    """Format a tab for each of ``names``, followed by the load generator's cost."""
    blocks = []
    for name in names:
        table = metric_table(runs, _TABS[name], labels.UNITS[_TABS[name]])
        if name == "Throughput":
            table += "\n\n" + _ratio_table(runs)
        blocks += f'=== "{name}"', textwrap.indent(table, "    ")
    return [*blocks, _generator_share(runs)]


def _generator_share(runs: Runs) -> str:
    shares: dict[str, list[float]] = {}
    for bars in _panels(runs, "generator_percent", {}).values():
        for name, values in bars.items():
            shares.setdefault(name, []).extend(values)
    ranges = (f"{min(x):.0f} to {max(x):.0f}% with {name}" for name, x in shares.items() if x)
    return _wrap(f"Load generator's share of the CPU time: {'; '.join(ranges)}.")


_ROUNDS = "in {rounds} rounds of {seconds} s"
_LOAD = "{clients} clients use {keys:,} keys with {value_bytes:,}-byte values, " + _ROUNDS + ". "
_TEXTS = {
    "throughput": ("Throughput", _LOAD + """raftcache is measured over HTTP. Clients are spread over
        all nodes, as behind a load balancer, and *routed* clients all use the leader. Valkey's
        clients use the primary in both cases. *1 group* is
        [`groups = 1`](../operate/sizing.md#one-group)."""),
    "moderate": ("Moderate load", _LOAD + """They send {rate:,} requests per second at random times.
        The mix follows cluster 52 of
        [Twitter's cache traces](https://github.com/twitter/cache-trace/blob/master/stat/2020Mar.md)
        (Yang, Yue and Rashmi, OSDI 2020): 93% reads, 20-byte keys with a Zipf distribution
        (alpha 1.21), and a TTL of 1 day. Unlike there, every read hits, and no write has a
        condition. etcd's keys have no TTL."""),
    "operations": ("HTTP operations", _LOAD + """They are routed. Each operation is compared with
        the nearest call of etcd, which has no counters and no TTL per key. Its leases, which it
        renews in the leader's memory, are not measured. A ratio above 1 means that raftcache needs
        less CPU time. Each lock request has a different key and fencing token."""),
    "client": ("Python client", """One process calls the leader of one raftcache cluster, with
        either library, """ + _ROUNDS + """. redis-py uses hiredis and the Redis protocol.
        The figures are the client's own CPU time, and a ratio above 1 means that `raftcache.Client`
        needs less. Values have 100 bytes. With asyncio, {tasks} tasks share the client."""),
    "latency": ("Latency", f"One client sends one request at a time, {_ROUNDS}."),
    "delay": ("Delay between nodes", """A round trip between nodes takes {round_trip_ms} ms, and
        clients have no delay. They send {rate} requests per second at random times, """
        + _ROUNDS + """. Reads and writes run separately, so no write waits for a
        [read lease](../operate/read-modes.md#cost-to-writes)."""),
    "full-cache": ("Full cache", _LOAD + """They use the Redis protocol. About half of the keys
        fit. Reading one of the others misses, and writing it evicts. etcd does not evict."""),
    "commands": ("Redis commands and scripts", _LOAD + """They are not routed. `MSET` of random keys
        is a [transaction](../concepts/architecture.md#transactions) across groups. Hashes have 10
        fields. The script calls `INCR` and, for a new key, `PEXPIRE`. The hashes and the 50 KB
        values use 1,000 keys."""),
    "queues": ("Job queue libraries", """Each library runs trivial jobs in one process that is
        connected to the leader, in {rounds} rounds. BullMQ adds {BullMQ:,} jobs in bulk and
        processes 50 at a time. Celery ({Celery} tasks) and RQ ({RQ} jobs) handle one at a time.
        They do not send `WAIT`, so Valkey replies before a replica has the job."""),
    "near-cache": ("Near cache", """One Python process makes one call at a time, in {rounds} rounds.
        raftcache has quorum reads and `near_cache_prefixes` set, and Valkey is a single server in
        memory. A hit in the [near cache](../develop/near-cache.md) is linearizable and sends no
        request. In return, a write waits for each *holder*, a process with a copy."""),
    "failover": ("Failover time", """The node that leads all groups receives a signal while clients
        write to every group through the other two, with a timeout of 250 ms. The result is the
        longest time for which any group acknowledged no write, in {rounds} trials of each
        [failure](../concepts/failure-modes.md#leader-failure)."""),
    "overload": ("Overload", """*Goodput* is the number of requests per second that succeed. Each
        server has {quota:.0%} of a core. Requests arrive at random times, and half of them are
        writes. At most {pool:,} are in flight, and further ones fail. An attempt times out after
        {timeout_s:g} s, and a request has {retries} retries. Each load runs for {seconds} s before
        it is measured, """ + _ROUNDS + """. The last row starts {recovery_s} s after the highest
        load has ended."""),
    "scale-out": ("Scale-out", """One cluster grows from 3 to 6 to 12 nodes, with {groups[0]},
        {groups[1]} and {groups[2]} groups. Each node has quorum reads, {quota:.0%} of a core and
        `max_memory = {max_memory}`. HTTP clients send requests """ + _ROUNDS + """. *Routed*
        requests go to a node that can serve them, as those of the Python client and of Redis
        Cluster clients do. A larger cluster forwards more of the other requests. With a constant
        total of clients, its batches are also smaller. Three
        nodes share [one leader](../operate/sizing.md#cpu). Capacity is measured with
        {bytes:,}-byte values."""),
    "payload": ("Payload per container", """*Payload* is the size of the keys and values. Each
        server has a cgroup of {gigabytes} GB, and is filled until it evicts. Keys have 20 bytes
        and a
        TTL, and *mixed* values average 1.8 KB. Under steady writes, raftcache and Valkey then write
        a snapshot and send a full copy to a replica. **memcached has neither a disk nor
        replicas.** raftcache has no memory settings. Each peer has the highest setting, in steps of
        {step_percent}% of the cgroup, with which it was neither killed nor stalled.
        That leaves the peers no room for large requests or many connections, whereas
        raftcache [reserves it](../operate/sizing.md#memory)."""),
    "memory": ("Bytes per key", """One replica stores {megabytes} MB of each kind of value, once.
        Keys have 16 bytes. A number without a unit counts the elements, which have 10 bytes.
        *Resident* is the growth of the process, *charged* is what counts toward the capacity, and
        *Valkey* is the growth of its `used_memory`. The Raft log is
        [not included](../operate/sizing.md#memory)."""),
    "small-keys": ("Restart and full copy", """Each server holds {keys:,} keys of {key_bytes} bytes,
        with a TTL and {value_bytes}-byte values, in {rounds} rounds. Times are CPU time, and a
        ratio below 1 means that raftcache needs less. Valkey has one replica, uncompressed RDB
        files and no append-only file. A *full copy* counts all servers while an empty replica
        receives the data and writes it to disk. That replica is then killed, and its *restart*
        counts until it is ready. *Bytes per key* is its resident memory beyond that of an empty
        server, without the keys and values. A restart *with a log* follows the fill directly, and
        is compared with the same restart of Valkey."""),
}  # fmt: skip
"""The heading and the first paragraph of each section, with fields for its parameters."""
_OVERLOAD_CLIENTS = (
    """**raftcache and Valkey** have a pool of Redis connections, each with one request in flight. A
    timeout closes the connection, so the server must accept a new one and check its password.
    raftcache's clients use the quotas of all three nodes, and Valkey's only that of the primary.
    *Valkey alone* is a single server in memory, without `WAIT`.""",
    """**etcd** has one gRPC connection per member, without a password. A timeout cancels only the
    call, so its clients never reconnect. It runs with `GOMAXPROCS=1`, which suits the quota.""",
)


class Page:
    """The text of the page, and a function that writes each image that it shows."""

    def __init__(self, results: Json) -> None:
        self._results = results
        self.charts: dict[str, Callable[[Path], None]] = {}
        blocks = self._introduction()
        for name, (heading, text) in _TEXTS.items():
            blocks.append(f"## {heading}")
            if not (runs := _runs(results, name)):
                blocks.append("This section was not measured.")
                continue
            if name == "commands":
                runs = runs | _runs(results, "large-values")
            blocks.append(_wrap(text.format(**results["sections"][name]["parameters"])))
            blocks += self._figures(name, runs)
            if errors := error_messages(runs):
                blocks += ['!!! warning "Errors"', _bullets(*errors, indent="    ")]
        self.text = "\n\n".join([*blocks, *self._environment()]) + "\n"

    def _introduction(self) -> list[str]:
        blocks = [
            "# Benchmarks",
            "<!-- Written by `make bench`. The text is in benchmarks/measuring/page.py. -->",
            _wrap(f"""All servers and the load generator shared {self._results["machine"]["cores"]}
                cores and the disk of [one machine](#environment). Each figure is the median of
                alternating rounds, followed by the minimum and maximum.
                [Benchmarking](../development/benchmarking.md) describes the method."""),
            _bullets(
                """**raftcache** is three nodes of `raftcache serve` with default settings and a
                cluster secret, so it is the only system that encrypts its replication. *Quorum* and
                *lease* are its [read modes](../operate/read-modes.md), which are both linearizable.
                Quorum is the default.""",
                "**etcd** is three members with default settings, measured over gRPC.",
                """**Valkey** is a primary and two replicas with `appendfsync always`, `allkeys-lru`
                and raftcache's capacity. `WAIT 1` follows each write or pipeline of writes, and
                does not count as a request. Unlike the others, Valkey is not linearizable, and can
                [lose acknowledged writes](../concepts/comparison.md) in a failover.""",
            ),
        ]
        if found := warnings(self._results):
            blocks += ['!!! warning "Unreliable results"', _bullets(*found, indent="    ")]
        return blocks

    def _figures(self, section: str, runs: Runs) -> list[str]:
        match section:
            case "throughput":
                versions = self._results["versions"]
                names = {
                    labels.QUORUM: "raftcache, quorum reads, HTTP",
                    labels.LEASE: "raftcache, lease reads, HTTP",
                    labels.ETCD: f"etcd {versions['etcd']}, gRPC",
                    labels.VALKEY: f"Valkey {versions['Valkey']}, WAIT 1",
                }
                panels = _panels(runs, "ops_per_s", names)
                self.charts[section] = lambda path: chart.draw_bars(path, TITLE, panels, 3)
                image = f"![Bar chart: {TITLE}](../images/benchmarks/{section}.svg)"
                return [image, *_tabs(runs, "Throughput", "Server CPU", "p99")]
            case "moderate":
                return _tabs(runs, "p50", "p99", "Server CPU")
            case "operations":
                calls = self._results["sections"][section]["parameters"]["etcd_calls"]
                named = {f"{name} ({calls[name]})": each for name, each in runs.items()}
                unit = "Server CPU per request in µs (etcd's call)"
                return [cost_table(named, "server_cpu_us_per_op", unit)]
            case "client":
                return [cost_table(runs, "cpu_us", "Client CPU per call in µs")]
            case "latency" | "delay":
                return _tabs(runs, "p50", "p99")
            case "full-cache":
                return _tabs(runs, "Throughput", "p99")
            case "commands":
                return _tabs(runs, "Throughput", "Server CPU")
            case "queues":
                return [metric_table(runs, "ops_per_s", "Jobs per second", ratios=True)]
            case "near-cache":
                parts = _split(runs, labels.HELD_WRITE)
                return [metric_table(part, "us", "Duration in µs") for part in parts]
            case "failover":
                rows = []
                for name, each in runs.items():
                    gaps = metric_values(each[labels.QUORUM], "gap_ms")
                    failed = metric_values(each[labels.QUORUM], "failed_requests")
                    rows.append((name, format_spread(gaps), f"{sum(failed):,}"))
                return [markdown_table(("Failure", "Time in ms", "Failed requests in total"), rows)]
            case "overload":
                rising, _ = _split(runs, list(runs)[-1])
                title = "Successful requests per second"
                points = _panels(rising, "ops_per_s", {})
                self.charts[section] = lambda x: chart.draw_lines(x, title, labels.OFFERED, points)
                return [
                    f"![Line chart: {title}](../images/benchmarks/{section}.svg)",
                    metric_table(runs, "ops_per_s", labels.OFFERED),
                    "The clients differ, as the libraries of these systems do:",
                    _bullets(*_OVERLOAD_CLIENTS),
                ]
            case "payload":
                title = "Keys and values, in % of the container's memory"
                shares = _panels(runs, "payload_percent", {})
                self.charts[section] = lambda path: chart.draw_bars(path, title, shares, 3)
                peers = {
                    workload: {name: each[name] for name in (labels.VALKEY, labels.MEMCACHED)}
                    for workload, each in runs.items()
                }
                return [
                    f"![Bar chart: {title}](../images/benchmarks/{section}.svg)",
                    metric_table(runs, "payload_percent", "Payload in %"),
                    metric_table(peers, "setting_percent", "`maxmemory` or `-m` in %"),
                ]
            case "small-keys":
                return [metric_table(runs, "value", "Cost", ratios=True)]
            case "scale-out":
                loads, held = _split(runs, labels.KEYS_HELD)
                rates = metric_table(loads, "ops_per_s", "Throughput")
                return [metric_table(held, "keys", "Capacity"), rates, _generator_share(loads)]
            case _:
                return [metric_table(runs, "bytes", "Bytes per key")]

    def _environment(self) -> list[str]:
        results = self._results
        sections = self._results["sections"]
        software = ", ".join(f"{name} {number}" for name, number in results["versions"].items())
        origins: dict[str, list[str]] = {}
        for name, section in sections.items():
            origin = f"Commit `{section['commit'][:8]}`, measured on {section['started'][:10]}"
            origin += f" ({section['cpu']}, Linux {section['kernel']})"
            origins.setdefault(origin, []).append(f"`{name}`")
        other, steal = (max(x[key] for x in sections.values()) for key in ("other_cpu", "steal"))
        return [
            "## Environment",
            _bullets(
                *(f"{origin} with `make bench`: {', '.join(x)}" for origin, x in origins.items()),
                "Hardware: {cores} cores, {memory_gib} GiB".format(**results["machine"]),
                f"Software: Python {results['machine']['python']}, {software}",
                f"Highest load in a section: other processes {other:.1%}, steal time {steal:.1%}",
                f"Raw results of every round, with more metrics: `{RESULTS}`",
            ),
        ]


def render_readme(results: Json, readme: str) -> str:
    """Return ``readme`` with the text between its markers replaced."""

    def rounds(section: str, workload: str, name: str = labels.QUORUM) -> list[Any]:
        return _runs(results, section).get(workload, {}).get(name, [])

    def median(values: list[float]) -> str:
        """Format a figure as the page's tables do."""
        return format_rate(statistics.median(values)) if values else "n/a"

    def ratio(workload: str, other: str, mode: str = labels.QUORUM) -> str:
        own = rounds("throughput", workload, mode)
        return median(round_ratios(own, rounds("throughput", workload, other), "ops_per_s"))

    def moderate(metric: str, unit: str) -> str:
        own, etcd, valkey = (
            median(metric_values(rounds("moderate", "93% reads", name), metric))
            for name in (labels.QUORUM, labels.ETCD, labels.VALKEY)
        )
        return f"{own} {unit} (etcd: {etcd}, Valkey: {valkey})"

    def pause_ms(failure: str) -> str:
        return median(metric_values(rounds("failover", failure), "gap_ms"))

    etcd = labels.ETCD
    valkey = labels.VALKEY
    text = f"""At saturation, raftcache serves {ratio("Reads", etcd)} times etcd's reads and
        {ratio("Writes", etcd)} times its writes. Against Valkey (a Redis fork) with `WAIT 1`, the
        ratios are {ratio("Reads", valkey)} ({ratio("Reads", valkey, labels.LEASE)} with optional
        [*lease* reads](docs/operate/read-modes.md)) and {ratio("Writes", valkey)}. At moderate
        load, the median latency is {moderate("p50_ms", "ms")}, and the CPU time per request
        {moderate("server_cpu_us_per_op", "µs")}. Writes resume
        {pause_ms("Crash (SIGKILL)")} ms after the leader's process crashes, and
        {pause_ms("Unresponsive (SIGSTOP)")} ms after it goes silent. In these [benchmarks]({PAGE}),
        servers and clients share {results["machine"]["cores"]} cores. *Routed* clients use only the
        leader."""
    if warnings(results):
        text += " **That page marks some as unreliable.**"
    image = f"![Bar chart: {TITLE}]({IMAGES}/throughput.svg)\n\n"
    if not _runs(results, "throughput"):
        image = ""
    start, end = readme.index(README_BEGIN) + len(README_BEGIN), readme.index(README_END)
    return f"{readme[:start]}{image}{_wrap(text)}\n{readme[end:]}"


def write(results: Json, root: Path, readme: str) -> None:
    """Write the page, its charts and the updated text of ``readme`` under ``root``."""
    page = Page(results)
    for image in (root / IMAGES).glob("*.svg"):
        image.unlink()
    for name, draw in page.charts.items():
        draw(root / IMAGES / f"{name}.svg")
    (root / PAGE).parent.mkdir(parents=True, exist_ok=True)
    (root / PAGE).write_text(page.text)
    (root / README).write_text(render_readme(results, readme))
