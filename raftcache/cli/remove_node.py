"""The ``remove-node`` command, which decommissions nodes and shows the progress.

The cluster performs the removal and continues even if this command exits. The request is
idempotent, so it is retried if its outcome is unknown.
"""

import sys
import time
from collections.abc import Sequence
from typing import Annotated, Final
from urllib.parse import quote

import typer

from raftcache.cli.health import ClusterView
from raftcache.cli.options import UrlsOption
from raftcache.cli.status import POLL_INTERVAL_S
from raftcache.common.terminal import echo, printable
from raftcache.common.units import format_bytes
from raftcache.tools import formatting, http_client
from raftcache.tools.errors import CommandError
from raftcache.tools.formatting import format_list, pluralize

RETRY_TIMEOUT_S: Final = 30.0
"""How long to retry a request that is neither accepted nor rejected, as during an election."""
LOG_INTERVAL_S: Final = 5.0
"""Interval between progress updates for one replica move if the output is not a terminal."""


class RejectedError(CommandError):
    """The cluster rejected the request. The message gives the cause and remedy."""


def remove_node(
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="IDs of the nodes to remove.")
    ],
    wait_s: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=0,
            help="Show progress and wait up to this long for the removal to complete.",
        ),
    ] = 0,
    allow_under_replication: Annotated[
        bool,
        typer.Option(
            "--allow-under-replication", help="Proceed even if groups become under-replicated."
        ),
    ] = False,
    ignore_missing: Annotated[
        bool,
        typer.Option(
            "--ignore-missing",
            help="Ignore nodes that are not members, for example after a removal.",
        ),
    ] = False,
    url: UrlsOption = None,
) -> None:
    """Move all replicas off the specified nodes and remove the nodes from the cluster.

    The cluster remains available. The nodes may be running or down. Stop them after the removal:
    they hold no data, but they still have the cluster secret and will rejoin if restarted.

    Only protected keys must fit on the remaining nodes. Other keys are evicted as needed, and the
    command prints an estimate of their size.

    Exit status: 0 if the removal has started (with --wait, completed); 1 if it is rejected; 3 if no
    node is reachable; 4 on timeout or if the outcome is unknown, in which case the removal may be
    in progress.
    """
    deadline = time.monotonic() + wait_s
    removal = Removal(http_client.base_urls(url), [*dict.fromkeys(names)])
    before = removal.fetch_status()
    if ignore_missing and before["ready"]:  # otherwise it may list only its configured members
        removal.names = [x["id"] for x in before["members"] if x["id"] in names]
        if not removal.names:
            return
    removal.submit(before, allow_under_replication=allow_under_replication)
    for name in removal.names:
        echo(describe_handoff(before, name, removal.names))
    if removal.bytes_to_evict is not None:
        echo(describe_eviction(removal.bytes_to_evict))
    if not wait_s:
        echo(
            "Run `raftcache status` to monitor the removal. Do not stop a node while it is listed."
        )
    elif removal.wait(deadline):
        for name in removal.names:
            echo(f"{name} was removed from the cluster and can now be stopped.")
    else:
        raise http_client.OutcomeUnknownError(
            f"the removal is still in progress after {wait_s:g} s; do not stop"
            f" {format_list(removal.names)} yet, and monitor it with `raftcache status`"
        )


def describe_handoff(view: ClusterView, name: str, leaving: Sequence[str]) -> str:
    """Return a line such as ``n2 hosts 5 groups; moving them to n1, n3 and n4.``"""
    hosted = [each["replicas"] for each in view["placement"] if name in each["replicas"]]
    if not hosted:
        return f"{name} hosts no groups."
    remaining = [x["id"] for x in view["members"] if not (x["leaving"] or x["id"] in leaving)]
    recipients = [node for node in remaining if any(node not in replicas for replicas in hosted)]
    summary = f"{name} hosts {pluralize(len(hosted), 'group')}"
    them = "them" if hosted[1:] else "it"
    if not recipients:
        return f"{summary}; the remaining nodes already replicate {them}."
    return f"{summary}; moving {them} to {format_list(recipients)}."


def describe_eviction(size: int) -> str:
    if not size:
        return "No keys will be evicted."
    return f"About {format_bytes(size)} will be evicted. Protected keys are kept."


class Removal:
    """A request to remove nodes, sent to ``urls`` or to members that ``fetch_status`` discovers."""

    def __init__(self, urls: Sequence[str], names: Sequence[str]) -> None:
        self._urls = [*urls]
        self.names = names
        self.bytes_to_evict: int | None = None
        """The cluster's estimate, once ``submit`` has received it."""

    def fetch_status(self) -> ClusterView:
        """Fetch the cluster status from any node. Raise ``UnavailableError`` if none responds."""
        url, view = http_client.fetch_cluster_status(self._urls)
        members = [http_client.member_url(member, url) for member in view["members"]]
        self._urls = [*dict.fromkeys([url, *self._urls, *members])]
        return view

    def _rotate_urls(self) -> None:
        self._urls.append(self._urls.pop(0))

    def submit(self, before: ClusterView, *, allow_under_replication: bool) -> None:
        """Submit the request, and retry until the cluster accepts it.

        ``before`` is the earlier status, used to recognize that a previous attempt has succeeded. A
        rejection after an attempt that may have succeeded raises ``OutcomeUnknownError``.
        """
        query = f"allow_under_replication={allow_under_replication}".lower()
        path = f"/v1/cluster/members/{quote(','.join(self.names), safe=',')}?{query}"
        were_members = {*self.names} <= {member["id"] for member in before["members"]}
        deadline = time.monotonic() + RETRY_TIMEOUT_S
        in_doubt = False
        while True:
            try:
                response = http_client.request(self._urls, "DELETE", path)
            except (http_client.UnavailableError, http_client.OutcomeUnknownError) as error:
                reason = str(error)
                in_doubt |= isinstance(error, http_client.OutcomeUnknownError)
            else:
                if response.status == 202:
                    self.bytes_to_evict = response.json["bytes_to_evict"]
                    return
                reason = response.detail
                if in_doubt and were_members and not response.outcome_unknown and self._are_gone():
                    return  # an earlier attempt already completed the removal
                if response.outcome_unknown:
                    in_doubt = True
                elif in_doubt:
                    raise http_client.OutcomeUnknownError(
                        f"an earlier attempt may have started the removal (check `raftcache"
                        f" status`), and the retry was rejected: {reason}"
                    )
                else:
                    raise RejectedError(reason)
            if time.monotonic() >= deadline:
                raise http_client.OutcomeUnknownError(reason)
            self._rotate_urls()
            time.sleep(POLL_INTERVAL_S)

    def wait(self, deadline: float) -> bool:
        """Show progress until the nodes are removed. Return False if ``deadline`` passes first."""
        progress = RemovalProgress()
        try:
            while not self._is_done(progress):
                if time.monotonic() >= deadline:
                    return False
                time.sleep(POLL_INTERVAL_S)
            return True
        finally:
            progress.clear()

    def _is_done(self, progress: RemovalProgress) -> bool:
        try:
            view = self.fetch_status()
        except http_client.UnavailableError:
            progress.show("unreachable", "no node is reachable")
            return False
        if not view["ready"]:
            self._rotate_urls()
        if view["rebalance_blocked_reason"]:
            progress.show(
                view["rebalance_blocked_reason"],
                f"rebalancing blocked: {view['rebalance_blocked_reason']}",
            )
        elif view["move"]:
            progress.show(view["move"]["group"], formatting.format_move_bar(view["move"]))
        return self._are_gone_in(view)

    def _are_gone(self) -> bool:
        try:
            return self._are_gone_in(self.fetch_status())
        except http_client.UnavailableError:
            return False

    def _are_gone_in(self, view: ClusterView) -> bool:
        # A node that has just started without data lists only its configured members.
        authoritative = view["ready"] or view["node"] in self.names
        return authoritative and not any(member["id"] in self.names for member in view["members"])


class RemovalProgress:
    """A progress line, updated in place on a terminal and otherwise printed periodically."""

    def __init__(self) -> None:
        self._terminal = sys.stdout.isatty()
        self._subject: int | str | None = None
        self._line = ""
        self._shown_at = 0.0

    def show(self, subject: int | str, line: str) -> None:
        """Display a progress line.

        ``subject`` is the ID of a moving group, whose line is updated in place, or a string that
        identifies why the removal is blocked.
        """
        should_log = subject != self._subject or time.monotonic() >= self._shown_at + LOG_INTERVAL_S
        if line == self._line or not (should_log or self._terminal):
            return
        self._subject = subject
        self._line = line
        self._shown_at = time.monotonic()
        if self._terminal and isinstance(subject, int):
            print(f"\r{printable(line)}\x1b[K", end="", flush=True)
        else:
            self.clear()
            echo(line)

    def clear(self) -> None:
        if self._terminal:
            print("\r\x1b[K", end="", flush=True)
