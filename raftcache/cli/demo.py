"""The ``demo`` command, which runs a local cluster."""

import contextlib
import errno
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from raftcache.cli import signals
from raftcache.common.interrupts import Interrupt, interrupt
from raftcache.common.terminal import echo
from raftcache.tools.errors import CommandError
from raftcache.tools.http_client import configured_password
lazy from raftcache.cli import demo_screen
lazy from raftcache.testing.local_cluster import PYTHON, ClusterSpec, LocalCluster, cluster_status
lazy from raftcache.tools import tally

_POLL_INTERVAL_S = 0.2
NEAR_CACHE_PREFIX = "flags:"

NodesOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=1, max=99, help="Number of nodes.", show_default="3"),
]
GroupsOption = Annotated[
    int | None,
    typer.Option(
        metavar="G", min=1, max=256, help="Minimum number of Raft groups.", show_default="4"
    ),
]
PortOption = Annotated[
    int,
    typer.Option(
        metavar="P",
        min=0,
        max=65_000,
        help="HTTP port of the first node. Other nodes use the following ports. 0 selects"
        " free ports.",
    ),
]
RespPortOption = Annotated[
    int | None,
    typer.Option(
        metavar="P",
        min=0,
        max=65_000,
        help="Redis port of the first node. Other nodes use the following ports. 0 selects"
        " free ports.",
        show_default="6379, or free ports if it is in use",
    ),
]
DataDirOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Directory for data and logs. If it contains an earlier demo cluster, that"
        " cluster is restarted, including any nodes that joined it.",
        show_default="a temporary directory, removed on exit",
    ),
]
MemoryOption = Annotated[bool, typer.Option("--memory", help="Keep data in memory only.")]
TlsOption = Annotated[
    bool,
    typer.Option(
        "--tls",
        help="Enable TLS for clients. Certificates are generated in certs/ in the data directory.",
    ),
]
MaxMemoryOption = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE",
        help="Total memory of each node.",
        show_default="512mb, or less in a small container",
    ),
]
PolicyOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Eviction policy, such as cache-lru, allkeys-lru or noeviction.",
        show_default="cache-lru",
    ),
]
NoEvictPrefixesOption = Annotated[
    str | None,
    typer.Option(
        metavar="PREFIXES",
        help="Key prefixes to exempt from eviction besides flags: and the workload's demo:, for"
        " example rate:,quota:",
        show_default=False,
    ),
]
NearCachePrefixesOption = Annotated[
    str,
    typer.Option(
        metavar="PREFIXES",
        help="Prefixes of the keys that Python clients may keep in a near cache.",
    ),
]
NoWorkloadOption = Annotated[
    bool,
    typer.Option("--no-workload", help="Do not write and check the keys that start with demo:."),
]
RunOption = Annotated[
    str | None,
    typer.Option(
        metavar="CMD",
        help="Run a shell command instead of the workload, then stop the cluster and exit with"
        " the command's status. The command's environment contains RAFTCACHE_URLS (base"
        " URLs), RAFTCACHE_RESP and RAFTCACHE_MEMCACHED (HOST:PORT), and RAFTCACHE_PIDS"
        " (process IDs), as comma-separated lists in the same node order. With --tls, it"
        " also contains RAFTCACHE_TLS_CA_FILE, RAFTCACHE_TLS_CERT_FILE and"
        " RAFTCACHE_TLS_KEY_FILE.",
        show_default=False,
    ),
]


def demo(
    nodes: NodesOption = None,
    groups: GroupsOption = None,
    port: PortOption = 8001,
    resp_port: RespPortOption = None,
    data_dir: DataDirOption = None,
    memory: MemoryOption = False,
    tls: TlsOption = False,
    max_memory: MaxMemoryOption = None,
    policy: PolicyOption = None,
    no_evict_prefixes: NoEvictPrefixesOption = None,
    near_cache_prefixes: NearCachePrefixesOption = NEAR_CACHE_PREFIX,
    no_workload: NoWorkloadOption = False,
    run: RunOption = None,
) -> None:
    """Run a local cluster with one process per node. Press Ctrl-C to stop it.

    A light workload counts acknowledged writes, lost writes and stale reads. In a terminal, the
    keys 1 to 9 kill or restart a node, p pauses or resumes the leader, and q quits. In the
    background or with redirected input or output, the demo prints plain lines instead.
    """
    if memory and data_dir is not None:
        raise typer.BadParameter("--memory and --data-dir are mutually exclusive")
    workload = run is None and not no_workload
    prefixes = [NEAR_CACHE_PREFIX, no_evict_prefixes]
    if workload:
        prefixes.append(tally.PREFIX)
    protected = ",".join(filter(None, prefixes))
    settings = {"max_memory": max_memory, "policy": policy, "no_evict_prefixes": protected}
    overrides = {name: value for name, value in settings.items() if value is not None}
    if near_cache_prefixes:
        overrides["near_cache_prefixes"] = near_cache_prefixes
    plan = ClusterSpec(nodes, groups, port, resp_port, data_dir, memory, overrides, tls=tls)
    try:
        status = _run_cluster(plan, run, workload=workload)
    except Interrupt as stop:
        # Ctrl-C is the normal way to end an interactive demo.
        status = 0 if run is None and stop.signum == signal.SIGINT else 128 + stop.signum
    except CommandError as error:
        if os.environ.get("DEMO_FLAGS") == "" and " --" in str(error):
            error.args = (f'{error}\nwith make, pass options as in DEMO_FLAGS="--port 0"',)
        raise
    raise typer.Exit(status)


def _run_cluster(plan: ClusterSpec, command: str | None, *, workload: bool) -> int:
    def say(message: str) -> None:
        echo(message, err=command is not None)

    started = time.monotonic()
    with LocalCluster(plan) as cluster, _stopping_if_output_closes():
        cluster.keep_directory = False  # an interrupted start is not a failure
        count = len(cluster.nodes)
        say(f"Starting {count} node{'s' if count > 1 else ''} ...")
        cluster.wait_until_ready(on_delay=lambda subject: say(f"Waiting for {subject} ..."))
        files = "Logs" if cluster.memory else "Data and logs"
        say(f"Ready in {time.monotonic() - started:.1f} s. {files} are in {cluster.directory}")
        try:
            if command is not None:
                return _run_command(cluster, command)
            run_screen = demo_screen.run  # imports it before the banner invites keystrokes
            _print_banner(cluster)
            interrupt(run_screen(cluster, workload=workload), None)
        finally:
            say("Stopping ...")
            for name in _external_members(cluster):
                say(f"{name} was not started by the demo and must be stopped separately")
            if cluster.temporary and cluster.keep_directory:
                say(f"Logs and data were kept in {cluster.directory}")


@contextlib.contextmanager
def _stopping_if_output_closes() -> Iterator[None]:
    """Treat a closed terminal or pipe like ``SIGHUP``, which may arrive later or never."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EIO, errno.EPIPE):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for the flush at exit
        interrupt(signal.SIGHUP, None)


def _external_members(cluster: LocalCluster) -> list[str]:
    """Return the IDs of running members that the demo did not start and cannot stop."""
    running = next((node.url for node in cluster.nodes if node.exit_reason is None), None)
    status = cluster_status(running, cluster.context) if running else None
    members = status["members"] if status else ()
    own = {node.id for node in cluster.nodes if node.exit_reason is None}
    return [x["id"] for x in members if x["connected"] and x["id"] not in own]


def _run_command(cluster: LocalCluster, command: str) -> int:
    """Run ``command``, forward signals to it, and return its shell-style exit status."""
    environment = os.environ | {
        "RAFTCACHE_URLS": ",".join(cluster.urls),
        "RAFTCACHE_RESP": ",".join(cluster.resp),
        "RAFTCACHE_MEMCACHED": ",".join(cluster.memcached),
        "RAFTCACHE_PIDS": ",".join(map(str, cluster.pids)),
        **cluster.tls_environment,
    }
    # On a terminal, the command must stay in our process group to read input, and it receives
    # Ctrl-C directly. Otherwise, a separate process group lets us signal all its children.
    interactive = sys.stdin.isatty()
    received: list[int] = []
    signals.on_interrupt(lambda signum, _frame: received.append(signum))
    process = subprocess.Popen(
        command, shell=True, env=environment, process_group=None if interactive else 0
    )
    running = [*cluster.nodes]
    while process.poll() is None:
        while received:
            signum = received.pop(0)
            if not interactive:
                os.killpg(process.pid, signum)
            elif signum != signal.SIGINT:
                process.send_signal(signum)
        for node in [node for node in running if node.exit_reason]:
            running.remove(node)
            echo(node.describe_exit(), err=True)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_POLL_INTERVAL_S)
    signals.on_interrupt(interrupt)
    cluster.keep_directory = process.returncode != 0
    return 128 - process.returncode if process.returncode < 0 else process.returncode


def _print_banner(cluster: LocalCluster) -> None:
    """Print lines that can be pasted, and that leave room for the tally on a 24-line screen."""
    script = cluster.directory / "add-node.sh"
    join = shlex.join([*PYTHON, "-m", "raftcache", *cluster.join_arguments()])
    script.write_text(f"exec {join}\n")
    tls = _tls_flags(cluster)
    curl = f"curl{tls}"
    redis_cli = f"redis-cli{tls and ' --tls'}{tls}"
    hint = ", try"
    if configured_password() is not None:
        password = "$RAFTCACHE_PASSWORD"
        if not os.environ.get("RAFTCACHE_PASSWORD"):
            password = '$(grep -m1 "^[^#]" "$RAFTCACHE_PASSWORD_FILE")'
        elif "\n" in os.environ["RAFTCACHE_PASSWORD"]:
            password = "$(printenv RAFTCACHE_PASSWORD | grep -m1 '^[^#]')"
        curl = f'{curl} -u "default:{password}"'
        redis_cli = f'REDISCLI_AUTH="{password}" {redis_cli}'
        hint = ", export the password and try"
    first, last = cluster.nodes[0], cluster.nodes[-1]
    echo(
        f"Any node serves any key. In another terminal{hint}:\n"
        f"  {curl} -X PUT -d hello {first.url}/v1/keys/greeting\n"
        f"  {curl} {last.url}/v1/keys/greeting\n"
        f"  {redis_cli} -p {last.resp.rpartition(':')[2]} get greeting\n"
        f"Add a node: sh {shlex.quote(str(script))}\n"
        f"Dashboard: {last.url}/ui   API: {last.url}/docs"
    )


def _tls_flags(cluster: LocalCluster) -> str:
    """Return the TLS flags, which are the same for curl and redis-cli."""
    if cluster.certs is None:
        return ""
    flags = ["--cacert", cluster.certs.ca]
    if os.environ.get("RAFTCACHE_TLS_AUTH_CLIENTS") == "yes":
        cert, key = cluster.certs.files("client")
        flags += "--cert", cert, "--key", key
    return " " + shlex.join(map(str, flags))
