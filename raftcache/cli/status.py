"""The ``status`` command, which shows members, groups, memory usage and rebalancing."""

import contextlib
import json
import math
import time
from collections.abc import Iterator, Sequence
from typing import Annotated, Any

import typer
lazy from rich import box
lazy from rich.console import Console
lazy from rich.markup import escape  # Rich would parse ``[fd00::1]`` as a style
lazy from rich.table import Table
lazy from rich.text import Text

from raftcache.cli.health import (
    ClusterView,
    Problem,
    Views,
    awaits_rollback,
    is_healthy,
    is_safe_to_stop,
    problems_of,
)
from raftcache.cli.options import UrlsOption
from raftcache.common.terminal import echo, printable
from raftcache.common.units import format_bytes
from raftcache.tools import formatting, http_client
from raftcache.tools.errors import EXIT_FAILURE, EXIT_UNAVAILABLE
from raftcache.tools.formatting import pluralize

POLL_INTERVAL_S = 0.2
SETTLE_TIME_S = 0.4
"""How long the cluster must stay healthy before it is reported as healthy.

Right after a node joins, the cluster appears balanced because rebalancing has not started.
"""
RECHECK_S = 1.0
"""How long to recheck an unhealthy cluster: a leadership transfer briefly leaves no leader."""
_STYLES = {"critical": "red", "warning": "yellow"}


def status(
    url: UrlsOption = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each node's status as JSON.")
    ] = False,
    wait_s: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=0,
            help="Wait up to this long for the cluster to become healthy and finish rebalancing.",
        ),
    ] = 0,
) -> None:
    """Show members, groups, leaders, replication lag, memory usage and rebalancing progress.

    The command fetches the membership list from one node, then queries each member, and lists the
    problems that they report. The cluster is healthy if every member responds, and no problem makes
    it unhealthy. Warnings such as a slow disk or an expiring certificate do not. With --wait,
    rebalancing and any splits that are due must also have finished.

    If the cluster is healthy, and groups have at least 3 replicas, you can stop any one node.

    After a member has changed its release, --wait also waits until its replicas have been compared
    with the others. If releases have computed different states, the cluster is unhealthy, and the
    wait ends as soon as all replicas are running.

    Exit status: 0 if the cluster is healthy; 1 if it is not; 3 if no node is reachable.
    """
    started = time.monotonic()
    urls = http_client.base_urls(url)
    settled_since = math.inf
    while True:
        try:
            queried_url, queried = http_client.fetch_cluster_status(urls)
            nodes, errors = fetch_member_views(queried, queried_url)
            problems = problems_of(queried, nodes, errors)
            ok = is_healthy(problems) and not (wait_s and is_changing(nodes))
            code = 0 if ok else EXIT_FAILURE
            settled = ok or awaits_rollback(nodes, problems)
        except http_client.UnavailableError as error:
            code = EXIT_UNAVAILABLE
            failure = str(error)
            settled = False
        now = time.monotonic()
        settled_since = min(settled_since, now) if settled else math.inf
        recheck_s = RECHECK_S if code == EXIT_FAILURE else 0
        if now >= min(started + max(wait_s, recheck_s), settled_since + SETTLE_TIME_S):
            break
        time.sleep(POLL_INTERVAL_S)
    if code == EXIT_UNAVAILABLE:
        raise http_client.UnavailableError(failure)
    if as_json:
        report = {
            "cluster": queried.get("cluster"),
            "problems": problems,
            "memory": None,
            "nodes": nodes,
        }
        with contextlib.suppress(KeyError):
            report["memory"] = memory_of(queried, nodes)
        echo(json.dumps(report, indent=2))
    else:
        print_status(queried, nodes, problems)
    raise typer.Exit(code)


def memory_of(queried: ClusterView, nodes: Views) -> ClusterView:
    """Return the worst memory report, because reports of rejected writes take seconds to spread."""
    reports = [view["memory"] for view in (queried, *nodes.values()) if view is not None]
    # A node that has not learned of a split lacks the new group.
    reports = [x for x in reports if len(x["groups"]) >= len(queried["memory"]["groups"])]
    worst = max(
        reports, key=lambda x: (bool(x["alarm"]), sum(g["rejected_writes"] for g in x["groups"]))
    )
    return {name: worst[name] for name in ("alarm", "fullest_group", "groups")}


def is_changing(nodes: Views) -> bool:
    """Return whether a move, split, removal or trial is unfinished, or membership lists differ."""
    return any(
        view.get("move")
        or view.get("on_trial")
        or (view.get("split") and view["split"].get("due", True))
        or [x["id"] for x in view.get("members", ()) if not x.get("leaving")] != [*nodes]
        for view in nodes.values()
        if view is not None
    )


def fetch_member_views(
    queried: ClusterView, url: str
) -> tuple[dict[str, ClusterView | None], dict[str, Exception]]:
    """Query each member that is listed in ``queried``, which was fetched from ``url``.

    Return the views (None if unreachable) and the errors, both by member ID.
    """
    found: dict[str, ClusterView | None] = {}
    errors: dict[str, Exception] = {}
    for member in queried["members"]:
        if member["self"]:
            found[member["id"]] = queried
            continue
        try:
            response = http_client.request_node(
                http_client.member_url(member, url), "GET", "/v1/cluster", timeout_s=2
            )
            if response.status != 200:
                kind = PermissionError if response.status in (401, 403) else ValueError
                raise kind(f"{response.url}: {response.detail}")
            view = found[member["id"]] = response.json
            if (view.get("cluster"), view.get("node")) != (queried["cluster"], member["id"]):
                raise ValueError(f"{response.url}: the address belongs to another node")
        except (
            http_client.UnavailableError,
            http_client.OutcomeUnknownError,
            PermissionError,
            ValueError,
        ) as error:
            found[member["id"]] = None
            errors[member["id"]] = error
    return found, errors


def print_status(queried: ClusterView, nodes: Views, problems: Sequence[Problem]) -> None:
    """Print the status report."""
    console = new_console(markup=True)
    wide = console.width >= 140
    console.print(f"Cluster [bold]{queried['cluster']}[/bold], as reported by {queried['node']}\n")
    with _tolerating_other_releases(console):
        console.print(members_table(queried, nodes, wide=wide))
    with _tolerating_other_releases(console):
        console.print(groups_table(queried, nodes, wide=wide))
    with _tolerating_other_releases(console):
        for note in (*memory_notes(memory_of(queried, nodes), nodes), *progress_notes(queried)):
            console.print(note, markup=False, soft_wrap=True)
    if problems:
        _print_problems(console, problems)


@contextlib.contextmanager
def _tolerating_other_releases(console: Console) -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        console.print(f"Some figures are omitted: a member's release does not report {error}.\n")


def _print_problems(console: Console, problems: Sequence[Problem]) -> None:
    console.print("\n[bold]Problems[/bold]")
    for problem in problems:
        style = _STYLES.get(problem["severity"], "default")
        label = escape(f"{problem['severity']} {problem['code']}")
        text = escape(f"{problem['message']}. {problem['remedy']}.")
        console.print(f"[{style}]{label}[/{style}]: {text}", soft_wrap=True)
    if not is_safe_to_stop(problems):
        console.print("[bold]Do not stop another node.[/bold]")


def memory_notes(memory: ClusterView, nodes: Views) -> list[str]:
    """Return a summary of the fullest node, evictions and rejected writes."""
    views = [view for view in nodes.values() if view is not None]
    if not ((groups := memory["groups"]) and views):
        return []
    fullest = max(views, key=lambda view: _used_bytes(view) / max(1, view["capacity_bytes"]))
    hosted = {group["id"] for group in _hosted(fullest)}
    capacity = fullest["capacity_bytes"]
    pinned = sum(group["pinned_bytes"] for group in groups if group["id"] in hosted)
    evicted, rejected = (
        sum(each[field] for each in groups)
        for field in ("recent_evictions", "recent_rejected_writes")
    )
    summary = (
        f"Fullest node: {fullest['node']}, at {format_percent(_used_bytes(fullest), capacity)} of"
        f" its {format_bytes(capacity)} capacity ({format_bytes(pinned)} cannot be evicted)."
    )
    if limit := fullest["memory"]["resident_bound_bytes"]:
        summary += f" Its memory limit is {format_bytes(limit)}."
    return [
        summary,
        f"Last minute: {pluralize(evicted, 'key')} evicted, {pluralize(rejected, 'write')} rejected"
        " for lack of memory.",
    ]


def _hosted(view: ClusterView) -> list[ClusterView]:
    return [group for group in view["groups"] if view["node"] in group["replicas"]]


def _used_bytes(view: ClusterView) -> int:
    return sum(group["bytes"] for group in _hosted(view))


def progress_notes(queried: ClusterView) -> list[str]:
    """Return messages about the progress of splits and rebalancing."""
    found = []
    if split := queried["split"]:
        state = split["waiting_reason"] or f"{split['progress']:.0%} of the keys divided"
        found.append(
            f"{'Waiting to split' if split['waiting_reason'] else 'Splitting'} group"
            f" {split['parent']} ({split['child']} of {split['target_groups']} groups): {state}."
        )
    if queried["move"]:
        found.append(formatting.describe_move(queried["move"]))
    return found


def new_console(*, markup: bool) -> Console:
    """Return a console that escapes every string, including the cells of tables."""

    class EscapingConsole(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(printable(text), **options)

    console = EscapingConsole(highlight=False, markup=markup, emoji=False)
    if not console.is_terminal:
        console.width = 10_000  # one line per row or message
    return console


def new_table(title: str, left: Sequence[str], right: Sequence[str]) -> Table:
    """Return an empty table with left-aligned columns followed by right-aligned columns."""
    table = Table(
        title=title,
        title_justify="left",
        title_style="bold",
        box=box.SIMPLE_HEAD,
        padding=(0, 1, 0, 0),
    )
    for heading in left:
        table.add_column(heading.upper(), overflow="fold")
    for heading in right:
        table.add_column(heading.upper(), justify="right", overflow="fold")
    return table


def members_table(queried: ClusterView, nodes: Views, *, wide: bool = True) -> Table:
    """Build the table of members. Only a ``wide`` table has the capacity and the limit."""
    detail_columns = (
        ["zone", "release"] if any(x["zone"] for x in queried["members"]) else ["release"]
    )
    left = ("member", "http", "state", *detail_columns, "leader of")
    memory_columns = ("data", "capacity", "resident", "limit") if wide else ("data",)
    table = new_table("Members", left, ("replicas", "keys", *memory_columns))
    for member in queried["members"]:
        name = member["id"]
        view = nodes[name]
        http = escape(member["http"])
        led_groups = [str(each["group"]) for each in queried["placement"] if each["leader"] == name]
        leads = ", ".join(led_groups)
        if len(led_groups) > 4:
            leads = f"{len(led_groups)} groups"
        state = "[red]degraded[/red]" if member["degraded"] else _format_state(view)
        state += ", slow" if member.get("slow") else ""
        state += ", leaving" if member["leaving"] else ""
        details = [escape(member[each] or "-") for each in detail_columns]
        if view is None:
            table.add_row(name, http, state, *details, leads)
            continue
        hosted = _hosted(view)
        sizes = {
            "data": format_bytes(_used_bytes(view)),
            "capacity": format_bytes(view["capacity_bytes"]),
            "resident": _format_if_known(view["memory"]["resident_bytes"]),
            "limit": _format_if_known(view["memory"]["resident_bound_bytes"]),
        }
        table.add_row(
            name,
            http,
            state,
            *details,
            leads or "-",
            str(len(hosted)),
            f"{sum(group['entries'] for group in hosted):,}",
            *(sizes[column] for column in memory_columns),
        )
    return table


def _format_if_known(size: int) -> str:
    return format_bytes(size) if size else "-"


def _format_state(view: ClusterView | None) -> str:
    if view is None:
        return "[red]unreachable[/red]"
    own_codes = {x.get("code") for x in view.get("problems", ()) if x.get("node") == view["node"]}
    if "disk-failing" in own_codes:
        return "[red]disk failing[/red]"
    if "disk-full" in own_codes or not all(group["disk_writable"] for group in view["groups"]):
        return "[red]disk full[/red]"
    return "[green]ready[/green]" if view["ready"] else "[yellow]not ready[/yellow]"


def groups_table(queried: ClusterView, nodes: Views, *, wide: bool) -> Table:
    """Build the table of groups, with each leader's statistics if they are available."""
    log_columns = ("commit", "slots") if wide else ()
    removal_columns = (
        ("evicted", "rejected", "expired", "hit rate") if wide else ("evicted", "rejected")
    )
    right = (*log_columns, "keys", "memory", "protected", *removal_columns)
    memory = memory_of(queried, nodes)["groups"]
    hosted = [group for view in (queried, *nodes.values()) if view for group in view["groups"]]
    policies = ", ".join(sorted({group["policy"] for group in hosted})) or "unknown"
    table = new_table(
        f"Groups (eviction policy: {policies})", ("group", "leader", "replicas (lag)"), right
    )
    for placement in queried["placement"]:
        number = placement["group"]
        leader = placement["leader"]
        replicas = placement["replicas"]
        lags = ", ".join(_format_lag(nodes.get(name), number, name) for name in replicas)
        leading_cells = str(number), leader or "[red]none[/red]", lags
        candidates = (replica_of(nodes.get(name), number) for name in (leader, *replicas))
        if (group := next(filter(None, candidates), None)) is None:
            table.add_row(*leading_cells)
            continue
        reads = group["hits"] + group["misses"]
        usage = memory[number]
        table.add_row(
            *leading_cells,
            *([f"{group['commit_index']:,}", f"{group['slots']:,}"] if wide else ()),
            f"{group['entries']:,}",
            format_bytes(group["bytes"]),
            format_bytes(usage["pinned_bytes"]),
            _format_evictions(group),
            f"{usage['rejected_writes']:,}",
            *([f"{group['expirations']:,}", format_percent(group["hits"], reads)] if wide else ()),
            style="red" if usage["state"] in ("rejecting", "nearly_full") else None,
        )
    return table


def _format_evictions(group: ClusterView) -> str:
    early = group["evictions_early"]
    return f"{group['evictions']:,}" + (f" ({early:,} before TTL)" if early else "")


def replica_of(view: ClusterView | None, group: int) -> ClusterView | None:
    found = (each for each in view["groups"] if each["id"] == group) if view else iter(())
    return next(found, None)


def _format_lag(view: ClusterView | None, group: int, name: str) -> str:
    """Format a replica's name, followed by its lag in entries if nonzero: ``n2 (17)``."""
    replica = replica_of(view, group)
    if replica is None:
        return f"[red]{name} (?)[/red]"
    return f"{name} ({replica['lag']:,})" if replica["lag"] else name


def format_percent(part: float, whole: float) -> str:
    return f"{100 * part / whole:.1f}%" if whole else "-"
