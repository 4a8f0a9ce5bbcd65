"""``raftcache remove-node``: has the other nodes take over the groups of some, and follows that.

The cluster does all the work, and goes on with it when this command ends. Asking twice does no
harm, so a request whose outcome is unknown is sent again.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Annotated, Final, NoReturn
from urllib.parse import quote

import typer

from raftcache.cli.options import Urls, reads_settings
from raftcache.cli.status import ASK_AGAIN_S, Status, ask_cluster
from raftcache.tools import formatting, http_client
from raftcache.tools.formatting import counted, listing

PATIENCE_S: Final = 30.0
"""How long a removal is asked for while nobody says yes or no, as during an election."""
LINES_APART_S: Final = 5.0
"""Without a terminal the same move is shown again after so long."""


class RefusedError(Exception):
    """The cluster does not remove the nodes; the message says why, and the way out."""


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("remove-node")(reads_settings(remove_node))


def remove_node(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Ids of the nodes.")],
    wait_s: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=0,
            help="Show the progress, and wait at most so long until they are no members.",
        ),
    ] = 0,
    fewer_copies: Annotated[
        bool, typer.Option("--fewer-copies", help="Even if keys have fewer copies then.")
    ] = False,
    evict: Annotated[
        bool, typer.Option("--evict", help="Even if the others have no room for all keys.")
    ] = False,
    if_member: Annotated[
        bool,
        typer.Option("--if-member", help="Skip those that are no members, as after a removal."),
    ] = False,
    url: Urls = None,
) -> None:
    """Have the other nodes take over the groups of these, and take them off the list of members.

    Clients notice nothing. The nodes may be running or dead. Stop them afterwards: they hold
    nothing, but still know the secret, and join again when they are started again.

    Exit status: 0 they are leaving, or with --wait have left; 1 refused; 3 no node answers; 4 the
    time is over, and the cluster may still be at it.
    """
    deadline = time.monotonic() + wait_s
    removal = Removal(http_client.base_urls(url), [*dict.fromkeys(names)])
    try:
        before = removal.look()
        if if_member and before["ready"]:  # else it may know only the members in its settings
            removal.names = [x["id"] for x in before["members"] if x["id"] in names]
            if not removal.names:
                return
        removal.ask(before, fewer_copies=fewer_copies, evict=evict)
    except RefusedError as error:
        fail(str(error), http_client.EXIT_NO)
    except http_client.UnavailableError as error:
        fail(str(error), http_client.EXIT_UNAVAILABLE)
    except http_client.OutcomeUnknownError as error:
        fail(str(error), http_client.EXIT_UNKNOWN)
    for name in removal.names:
        typer.echo(who_takes(before, name, removal.names))
    if not wait_s:
        typer.echo("`raftcache status` shows how far they are; stop no node that it still lists.")
    elif removal.follow(deadline):
        for name in removal.names:
            typer.echo(f"{name} holds nothing any more, and is no member. Stop it.")
    else:
        late = f"not done after {wait_s:g} s, but it goes on: do not stop {listing(removal.names)}"
        fail(f"{late} yet, and see raftcache status", http_client.EXIT_UNKNOWN)


def fail(reason: str, code: int, command: str = "remove-node") -> NoReturn:
    """End the command with this exit status."""
    for line in reason.splitlines():
        typer.echo(f"raftcache {command}: {line}", err=True)
    raise typer.Exit(code)


def who_takes(view: Status, name: str, going: Sequence[str]) -> str:
    """``n2 holds 5 groups; n1, n3 and n4 take them.``"""
    held = [each["replicas"] for each in view["placement"] if name in each["replicas"]]
    if not held:
        return f"{name} holds no group."
    staying = [x["id"] for x in view["members"] if not (x["leaving"] or x["id"] in going)]
    takers = [node for node in staying if any(node not in replicas for replicas in held)]
    holds, them = f"{name} holds {counted(len(held), 'group')}", "them" if held[1:] else "it"
    if not takers:
        return f"{holds}; the others have {them} already."
    return f"{holds}; {listing(takers)} {'take' if takers[1:] else 'takes'} {them}."


class Removal:
    """The removal of the nodes ``names``. It is asked for at ``urls``, and at any member that these
    name when they do not answer."""

    def __init__(self, urls: Sequence[str], names: Sequence[str]) -> None:
        self._urls = [*urls]
        self.names = names

    def look(self) -> Status:
        """The cluster as some node sees it. Raises ``UnavailableError``."""
        url, view = ask_cluster(self._urls)
        members = [http_client.member_url(member, url) for member in view["members"]]
        self._urls = [*dict.fromkeys([url, *self._urls, *members])]
        return view

    def _ask_another(self) -> None:
        self._urls.append(self._urls.pop(0))

    def ask(self, before: Status, *, fewer_copies: bool, evict: bool) -> None:
        """Have the cluster accept it. ``before``: a result of ``look``.

        Raises:
            RefusedError: it does not.
            OutcomeUnknownError: nobody has said yes or no within ``PATIENCE_S``.
        """
        query = f"fewer_copies={fewer_copies}&evict={evict}".lower()
        path = f"/v1/cluster/members/{quote(','.join(self.names), safe=',')}?{query}"
        known = {*self.names} <= {member["id"] for member in before["members"]}
        deadline, again = time.monotonic() + PATIENCE_S, False
        while True:
            try:
                answer = http_client.request(self._urls, "DELETE", path)
            except (http_client.UnavailableError, http_client.OutcomeUnknownError) as error:
                reason = str(error)
            else:
                if answer.status == 202:
                    return
                reason = answer.detail
                if again and known and reason.startswith("no node is called"):
                    return  # the earlier request has done all of it
                if answer.status != 504:
                    raise RefusedError(reason)
            if time.monotonic() >= deadline:
                raise http_client.OutcomeUnknownError(reason)
            again = True
            self._ask_another()
            time.sleep(ASK_AGAIN_S)

    def follow(self, deadline: float) -> bool:
        """Show the progress until the nodes are no members; false: not by the ``deadline``."""
        progress = Progress()
        try:
            while not self._is_done(progress):
                if time.monotonic() >= deadline:
                    return False
                time.sleep(ASK_AGAIN_S)
            return True
        finally:
            progress.clear()

    def _is_done(self, progress: Progress) -> bool:
        try:
            view = self.look()
        except http_client.UnavailableError:
            progress.show("silence", "no node answers")
            return False
        if not view["ready"]:
            self._ask_another()
        if view["waits_for"]:
            progress.show(view["waits_for"], f"waiting: {view['waits_for']}")
        elif view["move"]:
            progress.show(view["move"]["group"], formatting.bar(view["move"]))
        # A node that has just started without data knows only the members in its settings.
        informed = view["ready"] or view["node"] in self.names
        return informed and not any(member["id"] in self.names for member in view["members"])


class Progress:
    """One line of a terminal that is written again and again; elsewhere a line now and then."""

    def __init__(self) -> None:
        self._terminal = sys.stdout.isatty()
        self._about: int | str | None = None
        self._line = ""
        self._shown_at = 0.0

    def show(self, about: int | str, line: str) -> None:
        """``about``: the number of the group that moves, or an obstacle in words. That stays."""
        due = about != self._about or time.monotonic() >= self._shown_at + LINES_APART_S
        if line == self._line or not (due or self._terminal):
            return
        self._about, self._line, self._shown_at = about, line, time.monotonic()
        if self._terminal and isinstance(about, int):
            typer.echo(f"\r{line}\x1b[K", nl=False)
        else:
            self.clear()
            typer.echo(line)

    def clear(self) -> None:
        """Free the line of a terminal for what comes next."""
        if self._terminal:
            typer.echo("\r\x1b[K", nl=False)
