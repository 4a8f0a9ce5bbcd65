"""The ``skip-entry`` command, which resumes a group whose replicas all fail on one log entry."""

import time
from typing import Annotated, Final
from urllib.parse import urlencode

import typer

from raftcache.cli.health import ClusterView
from raftcache.cli.options import UrlsOption
from raftcache.cli.status import POLL_INTERVAL_S, fetch_member_views
from raftcache.common.terminal import echo
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_UNAVAILABLE, CommandError

RESUME_TIMEOUT_S: Final = 30.0
WARNING: Final = """\
Entry {index} of group {group} will be skipped on all replicas. It may contain writes from several
clients. {effect}
"""
DISCARDED: Final = "All of these writes will be discarded."
PARTIAL: Final = (
    "Writes that the leader has already applied, even partially, will remain in effect."
)


def skip_entry(
    group: Annotated[
        int, typer.Option(min=0, help="Number of the stopped group.", show_default=False)
    ],
    index: Annotated[
        int,
        typer.Option(min=1, help="Log index of the failing entry.", show_default=False),
    ],
    url: UrlsOption = None,
    keep_partial: Annotated[
        bool,
        typer.Option(
            "--keep-partial",
            help="Continue with the leader's state even if the entry has partially modified it."
            " Required in in-memory mode, where the earlier state cannot be rebuilt.",
        ),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed even if a minority of the replicas is down.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")] = False,
) -> None:
    """Skip a log entry that fails on every replica of a group.

    The request is rejected unless all replicas are stopped and the leader is stopped at exactly
    this entry. The decision is replicated, so all replicas skip the same entry.

    Warning: the writes in the entry are discarded, and they can belong to several clients.

    Exit status: 0 if the group has resumed; 1 if the request is rejected; 3 if no node is reachable
    or the outcome is unknown.
    """
    urls = http_client.base_urls(url)
    stopped = _stopped_replicas(urls, group)
    if not stopped:
        raise CommandError(f"no replica of group {group} is stopped")
    leader = next((node for node, replica in stopped.items() if replica["leader"]), None)
    if leader is None:
        raise CommandError(
            f"no stopped replica of group {group} is the leader: if the group has a running leader,"
            " that leader repairs the stopped replicas; otherwise, start a quorum of the group's"
            " replicas so that they can elect a leader"
        )
    if not yes:
        effect = PARTIAL if keep_partial else DISCARDED
        echo(WARNING.format(index=index, group=group, effect=effect))
        typer.confirm("Continue?", abort=True)
    flags = {"keep_partial": str(keep_partial).lower(), "force": str(force).lower()}
    path = f"/v1/cluster/groups/{group}/skip-entry?{urlencode({'index': index, **flags})}"
    try:
        response = http_client.request_node(leader, "POST", path, timeout_s=5)
    except http_client.OutcomeUnknownError as error:
        raise CommandError(str(error), EXIT_UNAVAILABLE) from None
    if response.outcome_unknown:
        reason = f"{response.detail}; the outcome is unknown, check `raftcache status`"
        raise CommandError(reason, EXIT_UNAVAILABLE)
    if response.status != 202:
        raise CommandError(response.detail)
    _wait_until_resumed(urls, group, index)


def _stopped_replicas(urls: list[str], group: int) -> dict[str, ClusterView]:
    """Return the stopped replicas of ``group``, keyed by node URL."""
    queried_url, queried = http_client.fetch_cluster_status(urls)
    nodes, _ = fetch_member_views(queried, queried_url)
    return {
        queried_url if member["self"] else http_client.member_url(member, queried_url): replica
        for member in queried["members"]
        for replica in (nodes[member["id"]] or {}).get("stopped", ())
        if replica["group"] == group
    }


def _wait_until_resumed(urls: list[str], group: int, index: int) -> None:
    deadline = time.monotonic() + RESUME_TIMEOUT_S
    while stopped := _stopped_replicas(urls, group):
        if all(replica["index"] > index for replica in stopped.values()):
            later = max(replica["index"] for replica in stopped.values())
            raise CommandError(f"entry {index} was skipped, but entry {later} also fails")
        if time.monotonic() >= deadline:
            reason = f"group {group} has not resumed on all nodes yet; check `raftcache status`"
            raise CommandError(reason, EXIT_UNAVAILABLE)
        time.sleep(POLL_INTERVAL_S)
    echo(f"Skipped entry {index}; group {group} has resumed.")
