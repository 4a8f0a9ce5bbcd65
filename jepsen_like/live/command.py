"""The ``run`` subcommand, which tests a cluster of real processes under injected faults."""

import argparse
import asyncio
import gc
import itertools
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import uvloop

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.clients import workloads
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import Fault, expand
from jepsen_like.live import nemeses
from jepsen_like.live import system as interfaces
from jepsen_like.live.run import LiveRun, schedule_for_seed
from jepsen_like.live.system import FaultKind, StartError, System, SystemOptions
from jepsen_like.live.systems.existing import ExistingCluster
from jepsen_like.live.systems.registry import RAFTCACHE_SYSTEMS, SYSTEMS, create_system
from jepsen_like.live.verdict import results, soak_report
from jepsen_like.live.verdict.outcome import RunOutcome, RunPlan
from jepsen_like.live.verdict.usage import HARNESS, MIB
from jepsen_like.report.progress import ProgressLine
from jepsen_like.workloads.registry import FEATURES
from raftcache.config.limits import MAX_GROUPS
from raftcache.config.types import LOCK_PREFIX
from raftcache.tools.errors import UsageError
from raftcache.tools.http_client import CONNECTION_OPTIONS, base_urls

NODE_COUNTS: Final = (1, 3, 5)
DEFAULTS: Final = {
    "system": "local",
    "nodes": 3,
    "seconds": 60.0,
    "rate": 300.0,
    "duty_cycle": 1.0,
    "faults": "all",
    "workloads": "keys",
}
SOAK_DEFAULTS: Final = {
    "nodes": 5,
    "seconds": 3600,
    "rate": 100,
    "duty_cycle": 0.15,
    "faults": "kill,pause,partition,members",
    "workloads": "all",
}
URL_DEFAULTS: Final = DEFAULTS | {
    "system": "existing",
    "rate": 100.0,
    "faults": "none",
    "prefix": LOCK_PREFIX,
}
OWN_CLUSTER_OPTIONS: Final = (
    "system",
    "nodes",
    "groups",
    "duty-cycle",
    "faults",
    "evict",
    "upgrade-from",
    "soak",
    "schedule",
    "durable",
    "memory",
    "tls",
    "setting",
)
"""The options that apply only to a cluster that the harness starts."""
SOAK_SETTINGS: Final = {"idempotency_key_ttl": "60s"}
"""Makes caches and logs reach their maximum size early, so that growth is not taken for a leak."""
FAULT_FREE_S: Final = 3.0
"""How long the built-in clients keep running after the last fault."""
GC_INTERVAL_S: Final = 0.2
PROGRESS_INTERVAL_S: Final = 0.5
"""Interval between progress updates on a terminal."""
PROGRESS_LOG_INTERVAL_S: Final = 10.0
"""Interval between progress lines when standard error is not a terminal, such as in a CI log."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--system",
        help=f"system under test: {', '.join(sorted(SYSTEMS))}, or package.module:function for a"
        " custom system (see live/system.py) (default: local)",
    )
    parser.add_argument(
        "--command",
        dest="program",
        metavar="CMD",
        help="shell command to run while faults are injected, such as 'pytest my_app'. The run"
        " ends when the command exits; after --seconds, the command is terminated."
        " RAFTCACHE_URLS, RAFTCACHE_RESP and RAFTCACHE_MEMCACHED list the addresses of all"
        " nodes. If the command fails, its exit status is returned",
    )
    parser.add_argument(
        "--nodes", type=int, choices=NODE_COUNTS, help="number of nodes (default: 3)"
    )
    parser.add_argument(
        "--groups",
        type=int,
        help="number of Raft groups, if applicable; eviction tests require at least 2",
    )
    parser.add_argument("--seconds", type=float, help="duration of fault injection (default: 60)")
    parser.add_argument(
        "--rate",
        type=float,
        help="requests per second; 0 means unlimited (default: 300, or 100 with --url)",
    )
    parser.add_argument(
        "--duty-cycle",
        type=float,
        metavar="FRACTION",
        help="fraction of the time during which each feature workload sends requests (default: 1)",
    )
    parser.add_argument(
        "--concurrency", type=int, default=24, help="number of clients (default: 24)"
    )
    parser.add_argument(
        "--seed", type=int, default=0, help="random seed for faults and operations (default: 0)"
    )
    parser.add_argument(
        "--faults",
        help="comma-separated fault families (types of fault), 'all' or 'none' (default: all)."
        " The part of a name before the first dash selects all families with that prefix."
        f" Families: {', '.join(nemeses.FAMILIES)}. 'all' excludes disk-full and members"
        " faults unless they are also listed, as in all,members",
    )
    parser.add_argument(
        "--evict",
        action="store_true",
        help="write large values throughout, so that keys are evicted during all faults",
    )
    parser.add_argument(
        "--upgrade-from",
        type=Path,
        metavar="DIR",
        help="checkout of the release that all nodes start with, for --faults upgrade",
    )
    parser.add_argument(
        "--workloads",
        help="comma-separated workloads for the built-in clients, 'keys', 'features', 'all' or"
        " 'none' (default: keys, or none with --command on a new cluster). Key workloads:"
        f" {', '.join(workloads.NAMES)}. Feature workloads: {', '.join(FEATURES)}",
    )
    soak_defaults = " ".join(
        f"--{name.replace('_', '-')} {value}" for name, value in SOAK_DEFAULTS.items()
    )
    parser.add_argument(
        "--soak",
        action="store_true",
        help="also sample the memory, file descriptors and disk usage of each node, fail if they"
        " do not level off, and write soak.md and soak.svg. No node is restarted in the last third"
        f" of the run. Changes the defaults to {soak_defaults}",
    )
    parser.add_argument("--schedule", type=Path, help="read the fault schedule from this file")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--durable",
        action="store_true",
        help="persist writes before acknowledging them (default)",
    )
    mode.add_argument("--memory", action="store_true", help="keep data in memory only")
    parser.add_argument(
        "--tls",
        action="store_true",
        help="enable TLS for clients, with generated certificates (--system local and netns"
        " only). --command receives RAFTCACHE_TLS_CA_FILE, RAFTCACHE_TLS_CERT_FILE and"
        " RAFTCACHE_TLS_KEY_FILE",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=3.0,
        help="timeout of an operation in seconds, including retries (default: 3)",
    )
    parser.add_argument(
        "--attempt-timeout",
        type=float,
        default=1.0,
        help="timeout of a single attempt in seconds (default: 1)",
    )
    parser.add_argument(
        "--setting",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="setting for the system under test; may be repeated",
    )
    parser.add_argument(
        "--out",
        type=Path,
        help="output directory for the report (default: run-SYSTEM-SEED, with a numeric suffix if"
        " it exists)",
    )
    parser.add_argument(
        "--check-seconds",
        type=float,
        default=300.0,
        help="time limit for checking the keys that are still unchecked when the run ends"
        " (default: 300)",
    )
    parser.add_argument(
        "--verbose", "-v", action="store_true", help="print every fault, violation and statistic"
    )
    _add_url_arguments(parser)
    parser.set_defaults(run=command)


def _add_url_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("options for testing an existing cluster")
    group.add_argument(
        "--url",
        "-u",
        nargs="*",
        action="extend",
        help="test the running cluster at these URLs of nodes or load balancers, while you inject"
        " the faults. Without a value, use RAFTCACHE_URLS or --config",
    )
    group.add_argument(
        "--prefix",
        help=f"start of all key names (default: {LOCK_PREFIX}, which no policy evicts)",
    )
    for flag, (variable, text) in CONNECTION_OPTIONS.items():
        group.add_argument(
            f"--{flag}",
            metavar="NAME" if flag == "user" else "FILE",
            help=f"{text} Defaults to RAFTCACHE_{variable}.",
        )


def apply_defaults(arguments: argparse.Namespace) -> None:
    """Fill in the omitted options. Raise ``UsageError`` if one does not apply to the cluster."""
    if arguments.url is not None:
        defaults = URL_DEFAULTS
        for flag in OWN_CLUSTER_OPTIONS:
            if getattr(arguments, flag.replace("-", "_")) not in (None, False, [], "none"):
                raise UsageError(
                    f"--{flag} cannot be used with --url, because the harness does not configure or"
                    " disturb an existing cluster"
                )
    else:
        defaults = DEFAULTS | (SOAK_DEFAULTS if arguments.soak else {})
        if arguments.program is not None:
            defaults["workloads"] = "none"
        for flag in ("prefix", *CONNECTION_OPTIONS):
            if getattr(arguments, flag) is not None:
                raise UsageError(f"--{flag} requires --url")
    for name, value in defaults.items():
        if getattr(arguments, name) is None:
            setattr(arguments, name, value)
    arguments.durable = not arguments.memory


def select_system(arguments: argparse.Namespace, scheduled: Sequence[Fault] | None) -> System:
    if arguments.url is None:
        return create_system(arguments.system, build_options(arguments, scheduled))
    for flag, (variable, _) in CONNECTION_OPTIONS.items():
        if (value := getattr(arguments, flag)) is not None:
            os.environ[f"RAFTCACHE_{variable}"] = value
    # Do not split a URL with a password, or the error for the first part would print some of it.
    urls = [url for text in arguments.url for url in ([text] if "@" in text else text.split(","))]
    return ExistingCluster(base_urls(urls), arguments.prefix)


def _split(text: str) -> list[str]:
    return [name for name in text.split(",") if name and name != "none"]


def _expand_families(text: str) -> tuple[str, ...]:
    try:
        return expand(_split(text), nemeses.FAMILIES)
    except ValueError as error:
        raise UsageError(str(error)) from None


def select_families(text: str, system: System, durable: bool) -> tuple[str, ...]:
    """Return the families that ``--faults`` selects. Raise ``UsageError`` if it is invalid."""
    supported = nemeses.supported_families(system, durable=durable)
    names = _split(text)
    unsupported = [
        name
        for name in names
        if name != "all" and set(_expand_families(name)).isdisjoint(supported)
    ]
    if unsupported or (names and not supported):
        raise UsageError(
            f"{system.name} does not support {', '.join(unsupported or names)}; supported faults:"
            f" {', '.join(supported) or 'none'}"
        )
    return (
        supported
        if "all" in names
        else tuple(name for name in _expand_families(text) if name in supported)
    )


def select_workloads(text: str, system: System) -> tuple[str, ...]:
    """Return the workloads that ``--workloads`` selects. Raise ``UsageError`` if invalid."""
    supported = workloads.supported_workloads(system)
    if FaultKind.PRESSURE not in system.faults:
        supported = tuple(name for name in supported if name not in workloads.NEEDS_MEMORY_PRESSURE)
    features = tuple(FEATURES) if interfaces.FEATURES in system.operations else ()
    sets = {"keys": supported, "features": features or ("features",), "all": supported + features}
    supported += features
    requested = [name for each in _split(text) for name in sets.get(each, (each,))]
    for name in requested:
        if name not in supported:
            raise UsageError(
                f"{system.name} does not support workload {name!r}; supported workloads:"
                f" {', '.join(supported)}"
            )
    if not workloads.kinds_of(requested) and any(name in workloads.READS for name in requested):
        raise UsageError(
            f"--workloads {text}: these workloads only read keys that other workloads write; add"
            " a workload that writes"
        )
    return tuple(name for name in supported if name in requested)


def load_schedule(arguments: argparse.Namespace) -> tuple[Fault, ...] | None:
    """Load the ``--schedule`` file, if specified. Raise ``UsageError`` if it is invalid."""
    if arguments.schedule is None:
        return None
    try:
        return tuple(schedule_files.load(arguments.schedule))
    except (OSError, schedule_files.ScheduleError) as error:
        raise UsageError(f"--schedule: {error}") from None


def parse_settings(texts: Sequence[str]) -> dict[str, str]:
    settings = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator:
            raise UsageError(f"--setting {text}: expected NAME=VALUE")
        settings[name] = value
    return settings


def build_options(
    arguments: argparse.Namespace, scheduled: Sequence[Fault] | None
) -> SystemOptions:
    names = _split(arguments.workloads)
    settings: dict[str, str] = {}
    if arguments.system in RAFTCACHE_SYSTEMS and arguments.upgrade_from is None:
        settings |= SOAK_SETTINGS if arguments.soak else {}
        for name, feature in FEATURES.items():
            if not {name, "features", "all"}.isdisjoint(names):
                settings |= feature.settings
    settings |= parse_settings(arguments.setting)
    if arguments.groups is not None and not 1 <= arguments.groups <= MAX_GROUPS:
        raise UsageError(f"--groups must be between 1 and {MAX_GROUPS}")
    families = _split(arguments.faults)
    if scheduled is not None:
        families = [fault.family for fault in scheduled]
    if "upgrade" in families and arguments.upgrade_from is None:
        raise UsageError(
            "--faults upgrade requires --upgrade-from DIR, a checkout of the old release"
        )
    if arguments.tls and arguments.system in SYSTEMS.keys() - {"local", "netns"}:
        raise UsageError("--tls requires --system local or netns")
    elastic = any(name.partition("-")[0] == "members" for name in families)
    needs_pressure = arguments.evict or not {*workloads.NEEDS_MEMORY_PRESSURE}.isdisjoint(names)
    if not arguments.soak or not {"all", "pressure", "lag"}.isdisjoint(families):
        needs_pressure |= not {"all", "keys"}.isdisjoint(names)
    return SystemOptions(
        nodes=arguments.nodes,
        groups=arguments.groups,
        durable=arguments.durable,
        seed=arguments.seed,
        small_memory=needs_pressure,
        small_disks=any(name == "disk" or name.startswith("disk-full") for name in families),
        settings=settings,
        spares=arguments.nodes * (3 if "members-grow" in families else elastic),
        old_release=arguments.upgrade_from and arguments.upgrade_from.absolute(),
        tls=arguments.tls,
    )


def build_plan(
    arguments: argparse.Namespace, system: System, scheduled: Sequence[Fault] | None
) -> RunPlan:
    if arguments.seconds <= 0 or arguments.concurrency < 1 or arguments.rate < 0:
        raise UsageError(
            "--seconds and --concurrency must be positive, and --rate must not be negative"
        )
    if not 0 < arguments.duty_cycle <= 1:
        raise UsageError("--duty-cycle must be greater than 0 and at most 1")
    if arguments.soak and not isinstance(system, interfaces.Measurable):
        raise UsageError(f"--soak: {system.name} cannot measure the resource usage of its nodes")
    selected = select_workloads(arguments.workloads, system)
    if not selected and arguments.program is None:
        raise UsageError("--workloads none requires --command; there would be nothing to check")
    families = select_families(arguments.faults, system, arguments.durable)
    faults: Sequence[Fault] = schedule_for_seed(arguments.seed, arguments.seconds, families)
    if scheduled is not None:
        faults = scheduled
        families = tuple({fault.family for fault in scheduled})
        supported = nemeses.supported_families(system, durable=arguments.durable)
        for fault in faults:
            if fault.family not in supported:
                raise UsageError(f"--schedule: {system.name} does not support {fault.family}")
    return RunPlan(
        seconds=arguments.seconds,
        seed=arguments.seed,
        durable=arguments.durable,
        workloads=selected,
        faults=tuple(faults),
        rate=arguments.rate,
        duty_cycle=arguments.duty_cycle,
        concurrency=arguments.concurrency,
        operation_timeout_s=arguments.timeout,
        attempt_timeout_s=min(arguments.attempt_timeout, arguments.timeout),
        check_seconds=arguments.check_seconds,
        fault_free_s=FAULT_FREE_S if selected and arguments.url is None else 0.0,
        command=arguments.program,
        soak=arguments.soak,
        families=families,
        evict=arguments.evict,
    )


def create_report_directory(arguments: argparse.Namespace, system: System) -> Path:
    """Create and return the report directory. Raise ``UsageError`` if it is not empty."""
    name = system.name if ":" in arguments.system else arguments.system
    name = f"run-{name}-{arguments.seed}"
    candidates = (Path(name if count == 1 else f"{name}.{count}") for count in itertools.count(1))
    out: Path = arguments.out or next(path for path in candidates if not path.exists())
    try:
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise UsageError(f"--out {out}: directory is not empty; remove it or choose another")
    except OSError as error:
        raise UsageError(f"--out {out}: {error}") from error
    return out.absolute()


def command(arguments: argparse.Namespace) -> int:
    """Execute the ``run`` subcommand and return the exit status.

    If the ``--command`` program fails, the status is that program's. If the program is interrupted,
    the status is 130. Otherwise it is 0 for a valid run, 1 for a violation, and 2 for an undecided
    result, a system that did not start, keys left in an existing cluster, or a usage error.
    """
    try:
        apply_defaults(arguments)
        scheduled = load_schedule(arguments)
        system = select_system(arguments, scheduled)
        plan = build_plan(arguments, system, scheduled)
        out = create_report_directory(arguments, system)
    except (UsageError, StartError) as error:
        return report_error("run", str(error))
    schedule_files.save(plan.faults, out / "schedule.jsonl")
    print(_announcement(system, plan), file=sys.stderr)
    started = time.time()
    run = LiveRun(system, plan, out)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            outcome = runner.run(_execute(run, arguments.verbose))
    except StartError as error:
        return report_error("run", str(error))
    run_summary = results.summarize(arguments.system, system, plan, outcome, started)
    results.write(out, run_summary, outcome)
    if plan.soak:
        soak_report.write(out, run_summary, outcome, sys.argv[1:])
    program = outcome.program
    if program is not None:
        print(
            "\n".join(
                results.describe_program_exit(program, outcome.faults, time.time() - run.clock())
            )
        )
    if arguments.verbose:
        print(results.format_details(run_summary))
    print(results.format_summary(run_summary))
    print(f"report: {out / ('soak.md' if plan.soak else 'report.html')}")
    if program is not None and program.failed:
        return program.status
    if plan.command is not None and not outcome.completed:
        return 128 + signal.SIGINT
    verdict = results.verdict(run_summary)
    if verdict is Verdict.VALID and isinstance(system, ExistingCluster) and not system.cleaned_up:
        return int(Verdict.UNDECIDED)
    return int(verdict)


def _announcement(system: System, plan: RunPlan) -> str:
    if isinstance(system, ExistingCluster):
        text = f"testing with the keys {system.prefix}* for up to {plan.seconds:g} s"
        if plan.command is None:
            text += "; inject faults now, and press Ctrl-C to finish early"
        if not system.protected:
            text += "\nwarning: these keys may be evicted, so losses cannot be checked"
        return text
    purpose = f"a test of {plan.seconds:g} s" if plan.command is None else "--command"
    return f"starting {len(system.nodes)} {system.name} nodes for {purpose}"


async def _execute(run: LiveRun, verbose: bool) -> RunOutcome:
    # Without a handler, the Python client prints a warning for every node that a fault hits.
    client_log = logging.getLogger("raftcache.client")
    silence = logging.NullHandler()
    client_log.addHandler(silence)
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, _interrupt, run)
    gc.freeze()
    gc.disable()
    helpers = [loop.create_task(_collect_young()), loop.create_task(show_progress(run, verbose))]
    try:
        return await run.execute()
    finally:
        for helper in helpers:
            helper.cancel()
        await asyncio.gather(*helpers, return_exceptions=True)
        gc.enable()
        gc.unfreeze()
        client_log.removeHandler(silence)


def _interrupt(run: LiveRun) -> None:
    run.stop()
    ProgressLine().print(
        "stopping after the final reads and the cleanup, which wait for an unavailable cluster"
    )


async def show_progress(run: LiveRun, verbose: bool) -> None:
    """Print events and progress, unless they would interleave with the output of ``--command``."""
    if run.plan.command is not None:
        return
    line = ProgressLine(PROGRESS_LOG_INTERVAL_S)
    printed = 0
    events = run.trace if verbose else []
    try:
        while True:
            for at_s, text in events[printed:]:
                line.print(f"{at_s:8.2f} s  {text}")
                printed += 1
            line.show(format_progress(run))
            await asyncio.sleep(PROGRESS_INTERVAL_S)
    finally:
        for at_s, text in events[printed:]:
            line.print(f"{at_s:8.2f} s  {text}")
        line.clear()


def format_progress(run: LiveRun) -> str:
    if run.phase == "starting":
        return f"waiting for the nodes ({run.clock():.0f} s)"
    requests = run.measurements.total
    total_s = run.plan.seconds
    parts = [f"{min(run.clock(), total_s):3.0f}/{total_s:.0f} s  {run.phase}"]
    if operations := run.measurements.by_op.total():
        parts.append(f"{operations:,} operations")
    if requests.failed:
        parts.append(f"{requests.failed:,} failed requests")
    if (faults := run.faults.faults) and faults[-1].end_s is None:
        parts.append(f"fault {len(faults)}: {faults[-1].family}")
    if checks := run.features.checks.values():
        parts.append(f"features: {sum(map(bool, checks))} of {len(checks)} checked")
    if run.usage is not None and (samples := run.usage.samples).keys() - {HARNESS}:
        latest = [next(reversed(samples[x].values())) for x in run.system.nodes if x in samples]
        memory, descriptors, disk = map(max, zip(*latest, (0, 0, 0), strict=True))
        parts.append(f"max {memory // MIB} MiB RSS, {descriptors} fds, {disk // MIB} MiB disk")
    if run.violations:
        parts.append(f"{len(run.violations)} VIOLATIONS")
    return "  ".join(parts)


async def _collect_young() -> None:
    """Collect the youngest generation at short intervals.

    The harness frees objects as fast as it creates them, so automatic collection is rare. It then
    visits millions of young objects, which pauses the clients and proxies for up to 0.4 s.
    """
    while True:
        await asyncio.sleep(GC_INTERVAL_S)
        gc.collect(0)


def report_error(name: str, message: str) -> int:
    """Print an error for the subcommand ``name`` and return the exit status."""
    for line in message.splitlines():
        print(f"jepsen_like {name}: {line}", file=sys.stderr)
    return int(Verdict.UNDECIDED)
