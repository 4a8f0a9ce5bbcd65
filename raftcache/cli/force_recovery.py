"""The ``force-recovery`` command, which recovers groups that have permanently lost quorum."""

import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Final, NamedTuple
from urllib.parse import urlencode

import typer

from raftcache.cli.health import ClusterView
from raftcache.cli.remove_node import RETRY_TIMEOUT_S, RejectedError, Removal, describe_eviction
from raftcache.cli.status import POLL_INTERVAL_S, fetch_member_views, replica_of
from raftcache.common.terminal import echo
from raftcache.tools import http_client
from raftcache.tools.formatting import format_list, pluralize

WARNING = """\
{node} will take over every leaderless group with its current data. Acknowledged writes that exist
only on nodes that are down will be lost, even if those nodes return. Continue only if a majority
of the nodes cannot be restarted with its data. If several nodes have data, choose the one with
the highest commit index (`raftcache status`).
"""
WARNING_WITHOUT = """\
{lost} will be removed, even if this leaves groups under-replicated or causes evictions.
If {they} can be restarted, start {them} instead. After recovery, delete {their} data before any
restart. Otherwise, while cut off from the recovered nodes, {they} may serve stale data and accept
writes that will be lost.
"""
ELECTION_WAIT_S: Final = 15.0  # exceeds the default ``restart_wait``
"""Time for groups with a quorum to elect a leader, and for leaders without one to step down."""


class GroupRecovery(NamedTuple):
    """The plan to recover ``group`` on ``node``.

    ``replica`` is None if the group must start empty. ``others`` may have had more recent data.
    """

    group: int
    node: str
    replica: ClusterView | None
    others: Sequence[str]
    token: str

    def __str__(self) -> str:
        if self.replica is None:
            return (
                f"group {self.group} has no surviving replica and will start empty on {self.node}"
            )
        keys = pluralize(self.replica["entries"], "key")
        if (unapplied := self.replica["last_index"] - self.replica["applied_index"]) > 0:
            keys += f" applied; unapplied log entries: {unapplied:,}"
        return (
            f"group {self.group} will be recovered from the replica on {self.node} ({keys});"
            f" writes stored only on {format_list(self.others)} will be lost"
        )


def force_recovery(
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL",
            help="URL of the node whose data to keep or, with --without, of any surviving node.",
        ),
    ],
    without: Annotated[
        str,
        typer.Option(
            metavar="NAMES",
            help="Comma-separated IDs of permanently lost nodes. Each group without a quorum is"
            " recovered from its most up-to-date surviving replica, and the lost nodes are"
            " removed.",
            show_default=False,
        ),
    ] = "",
    tokens: Annotated[
        str,
        typer.Option(
            metavar="LIST",
            help="Recovery tokens printed by an earlier run of this command. Each token"
            " identifies a group and the replica state to recover it from. Required if a"
            " majority of a group's replicas is unreachable.",
            show_default=False,
        ),
    ] = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")] = False,
) -> None:
    """Recover groups after a majority of their replicas is permanently lost or has lost its data.

    In an in-memory cluster, this happens when restarts overlap so that a majority of the nodes is
    without data at the same time. The remaining nodes do not elect a leader, because they may be
    missing acknowledged writes.

    Warning: the recovered groups can lose acknowledged writes, and deleted keys can reappear.

    The command is safe to repeat. It skips groups that have a leader or have regained a quorum.

    Exit status: 0 on success; 1 if every group has a leader or the request is rejected; 3 if a node
    is unreachable; 4 if the outcome is unknown.
    """
    base = http_client.base_urls([url])[0]
    lost = [*dict.fromkeys(filter(None, map(str.strip, without.split(","))))]
    if lost and tokens:
        raise typer.BadParameter("--without and --tokens are mutually exclusive")
    try:
        if lost:
            _recover_without(base, lost, yes=yes)
        else:
            _recover_from_node(base, tokens or _tokens_to_recover(base), yes=yes)
    except http_client.OutcomeUnknownError as error:
        message = f"{error}; the outcome is unknown, check `raftcache status`"
        raise http_client.OutcomeUnknownError(message) from None


def _tokens_to_recover(url: str) -> str:
    """Return comma-separated recovery tokens for the node's groups that have lost their quorum.

    All members are queried, because one node cannot distinguish quorum loss from a pending
    election. A group is skipped if this node has lost its data and another node has not.
    """
    queried, survivors = _collect_status(url, None)
    tokens = []
    unreachable_voters = []
    holders = []
    for group, token in _tokens(queried).items():
        local_replica = replica_of(queried, group)
        if (
            local_replica is None
            or _reports_leader(survivors, group)
            or _has_majority(survivors, group)
        ):
            continue
        with_data = [name for name, x in _replicas(survivors, group).items() if x["last_term"]]
        if with_data and not local_replica["last_term"]:
            holders += with_data
            continue
        tokens.append(token)
        unreachable = [name for name in local_replica["replicas"] if name not in survivors]
        if 2 * len(unreachable) > len(local_replica["replicas"]):
            unreachable_voters += unreachable
    if holders and not tokens:
        raise RejectedError(
            f"{queried['node']} has no data for the leaderless groups; run the command with the"
            f" URL of a node that has data ({', '.join(sorted({*holders}))})"
        )
    if not tokens:
        raise RejectedError("every group on this node has a leader or a quorum to elect one")
    if unreachable_voters:
        raise RejectedError(
            f"{format_list(sorted({*unreachable_voters}))} are unreachable and may be running as"
            " a majority with newer data. Start them, or list them in --without. If you are sure"
            f" that they have stopped, add --tokens {','.join(tokens)}"
        )
    return ",".join(tokens)


def _tokens(view: ClusterView) -> dict[int, str]:
    return {int(token.partition(".")[0]): token for token in view["recovery_tokens"]}


def _recover_from_node(url: str, tokens: str, *, yes: bool) -> None:
    if not yes:
        echo(WARNING.format(node=url), err=True)
        typer.confirm("Continue?", abort=True, err=True)
    groups = ", ".join(map(str, _force_recovery(url, tokens=tokens)))
    echo(f"Recovered groups {groups} from the data on {url}.")


def _force_recovery(url: str, **query: str) -> list[int]:
    """Force recovery on the node at ``url`` and return the recovered groups."""
    path = f"/v1/cluster/force-recovery?{urlencode(query)}".rstrip("?")
    response = http_client.request_node(url, "POST", path, timeout_s=5)
    if response.outcome_unknown:
        raise http_client.OutcomeUnknownError(f"{url}: {response.detail}")
    if response.status != 200:
        raise RejectedError(response.detail)
    groups: list[int] = response.json["groups"]
    return groups


def _recover_without(url: str, lost: Sequence[str], *, yes: bool) -> None:
    queried, survivors = _collect_status(url, lost)
    plan = plan_recovery(survivors, lost)
    if not plan:
        raise RejectedError(
            f"every group has a leader; use `raftcache remove-node {' '.join(lost)}` instead"
        )
    for recovery in plan:
        echo(str(recovery))
    if not yes:
        they, them, their = ("they", "them", "their") if lost[1:] else ("it", "it", "its")
        fields = {"lost": format_list(lost), "they": they, "them": them, "their": their}
        echo(WARNING_WITHOUT.format(**fields), err=True)
        typer.confirm("Continue?", abort=True, err=True)
    urls = {
        x["id"]: url if x["self"] else http_client.member_url(x, url) for x in queried["members"]
    }
    for node in dict.fromkeys(recovery.node for recovery in plan):
        tokens = ",".join(recovery.token for recovery in plan if recovery.node == node)
        _force_recovery(urls[node], without=",".join(lost), tokens=tokens)
    _remove(Removal([url], lost), queried)
    echo(
        f"Recovered all groups without {format_list(lost)}. Run `raftcache status` to monitor"
        " rebalancing."
    )


def _collect_status(
    url: str, lost: Sequence[str] | None
) -> tuple[ClusterView, dict[str, ClusterView]]:
    """Wait for elections to settle, then return the status from ``url`` and from each survivor.

    Only the nodes in ``lost`` may be unreachable, or any node if it is None.
    """
    deadline = time.monotonic() + ELECTION_WAIT_S
    while True:
        queried = http_client.fetch_cluster_status([url])[1]
        if lost is None:
            survivors = {
                name: view
                for name, view in fetch_member_views(queried, url)[0].items()
                if view is not None
            }
        else:
            survivors = _surviving_statuses(url, queried, lost)
        groups = range(len(queried["placement"]))
        settled = all(
            _reports_leader(survivors, group) == _has_majority(survivors, group) for group in groups
        )
        if settled or time.monotonic() >= deadline:
            return queried, survivors
        time.sleep(POLL_INTERVAL_S)


def _surviving_statuses(
    url: str, queried: ClusterView, lost: Sequence[str]
) -> dict[str, ClusterView]:
    """Return the status of every member outside ``lost``, since any may have the latest replica."""
    members = [member["id"] for member in queried["members"]]
    for name in lost:
        if name not in members:
            detail = f"members: {format_list(members)}"
            raise RejectedError(f"unknown node {name} ({detail})")
    nodes, unreachable = fetch_member_views(queried, url)
    survivors = {name: view for name, view in nodes.items() if view is not None}
    for name in members:
        if name in lost and name in survivors:
            raise RejectedError(f"{name} is still running; stop it, or omit it from --without")
        if name not in lost and name not in survivors:
            raise http_client.UnavailableError(
                f"{unreachable[name]}\n{name} is unreachable; start it, or add it to --without"
            )
    return survivors


def _replicas(survivors: Mapping[str, ClusterView], group: int) -> dict[str, ClusterView]:
    found = {name: replica_of(view, group) for name, view in survivors.items()}
    return {name: replica for name, replica in found.items() if replica is not None}


def _has_leader(survivors: Mapping[str, ClusterView], group: int) -> bool:
    return any(replica["role"] == "leader" for replica in _replicas(survivors, group).values())


def _reports_leader(survivors: Mapping[str, ClusterView], group: int) -> bool:
    """Return whether a survivor leads ``group`` or reports a leader, which may have just failed."""
    return _has_leader(survivors, group) or any(
        x["leader"] for x in _replicas(survivors, group).values()
    )


def _has_majority(survivors: Mapping[str, ClusterView], group: int) -> bool:
    replicas = _replicas(survivors, group)
    intact = {name for name, replica in replicas.items() if not replica["recovering"]}
    voters = (replica["replicas"] for replica in replicas.values())
    return any(2 * len(intact.intersection(each)) > len(each) for each in voters)


def plan_recovery(survivors: Mapping[str, ClusterView], lost: Sequence[str]) -> list[GroupRecovery]:
    """Choose the node on which to recover each leaderless group.

    As in an election (Raft, section 5.4.1), the replica with the most up-to-date log wins. A group
    with no surviving replica is assigned to the node that hosts the fewest groups.
    """
    hosted = {name: len(view["groups"]) for name, view in survivors.items()}
    plan = []
    for group in range(len(next(iter(survivors.values()))["placement"])):
        if _has_leader(survivors, group):
            continue
        if replicas := _replicas(survivors, group):
            log_positions = {
                name: (x["last_term"], x["last_index"]) for name, x in replicas.items()
            }
            node = max(log_positions, key=log_positions.__getitem__)
            others = [name for name in replicas[node]["replicas"] if name in lost]
            replica: ClusterView | None = replicas[node]
            others = others or ["other nodes"]
        else:
            node = min(hosted, key=hosted.__getitem__)
            hosted[node] += 1
            replica = None
            others = [*lost]
        if (token := _tokens(survivors[node]).get(group)) is None:
            raise RejectedError(f"{node} still reports a leader for group {group}; try again")
        plan.append(GroupRecovery(group, node, replica, others, token))
    return plan


def _remove(removal: Removal, before: ClusterView) -> None:
    """Remove the lost nodes, retrying until the controller has learned of the new leaders."""
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            removal.submit(before, allow_under_replication=True)
        except RejectedError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(POLL_INTERVAL_S)
        else:
            if removal.bytes_to_evict:
                echo(describe_eviction(removal.bytes_to_evict))
            return
