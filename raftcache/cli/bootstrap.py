"""The ``bootstrap`` command, which creates a cluster from its initial members."""

import time
from typing import Annotated, Final

import typer

from raftcache.cli.options import UrlsOption
from raftcache.common.terminal import echo
from raftcache.tools import http_client
from raftcache.tools.errors import CommandError

RETRY_INTERVAL_S: Final = 0.2


def bootstrap(
    wait_s: Annotated[
        float,
        typer.Option("--wait", metavar="SECONDS", min=0, help="How long to wait for the members."),
    ] = 300,
    url: UrlsOption = None,
) -> None:
    """Create a new cluster from the nodes in the members setting. Run this command once.

    The command waits until all members are running, connected to each other, and have no data. It
    is safe to retry, and changes nothing in a running cluster.

    Warning: if the cluster has other nodes that are unreachable, such as nodes that joined later,
    this command creates a second, empty cluster. Start or reconnect those nodes instead. Never run
    it from a startup script.

    If only a minority of a group still has its data, use force-recovery instead.

    Exit status: 0 if the cluster is bootstrapped; 1 if the request is rejected; 3 on timeout.
    """
    urls = http_client.base_urls(url)
    deadline = time.monotonic() + wait_s
    shown: list[str] = []
    while True:
        reasons = []
        rejections = 0
        for each in urls:
            try:
                response = http_client.request_node(
                    each, "POST", "/v1/cluster/bootstrap?timeout=1s"
                )
            except http_client.TlsHandshakeError as error:
                raise CommandError(str(error)) from None
            except (http_client.UnavailableError, http_client.OutcomeUnknownError) as error:
                reasons.append(str(error))
                continue
            if response.status == 200:
                state = "is" if response.json["created"] or shown else "was already"
                echo(f"Cluster {response.json['cluster_id']} {state} bootstrapped.")
                return
            if response.status not in (409, 503) and not response.outcome_unknown:
                raise CommandError(response.detail)
            rejections += response.status == 409
            reasons.append(f"{each}: {response.detail}")
        if rejections == len(urls):
            raise CommandError("\n".join(reasons))
        if time.monotonic() >= deadline:
            timeout_message = f"timed out after {wait_s:g} s; it is safe to run the command again"
            raise http_client.UnavailableError("\n".join([*reasons, timeout_message]))
        for reason in reasons:
            if reason not in shown:
                echo(reason, err=True)
        shown = reasons
        time.sleep(RETRY_INTERVAL_S)
