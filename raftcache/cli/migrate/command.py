"""The commands ``import`` and ``export`` and their flags; ``session`` does the work."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from raftcache.cli.options import Urls, reads_settings

EXIT_STILL_WRITTEN: Final = 4
"""The source was written to the end, so that the target may lack its latest changes."""


@dataclass(frozen=True, slots=True)
class Request:
    """The flags of either command."""

    inward: bool
    """Whether raftcache is the target."""
    other: str
    """The URL of the other side, or a file."""
    nodes: list[str] | None
    """Redis URLs of raftcache, if they are not to be asked for at ``urls``."""
    urls: list[str] | None
    once: bool
    quiet_s: float | None
    replace: bool
    merge: bool
    compare: bool
    patience_s: float
    tls_files: tuple[Path | None, Path | None, Path | None]
    """The CAs, the certificate and its key for the other side."""
    program: str | None = None


def _flag(name: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(name, help=text)
    return option


def _file(name: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(
        name, metavar="FILE", exists=True, dir_okay=False, help=text
    )
    return option


_URL: Final = (
    "redis://HOST:PORT, rediss:// for TLS, or unix:///PATH; with /N behind the port, only that"
    " database. User and password are in REDIS_USERNAME and REDIS_PASSWORD, or in the URL."
)
_NODES: Final = "Redis URL of a node of raftcache, if not what the cluster tells; can be repeated."
Once = Annotated[bool, _flag("--once", "End as soon as all is copied and compared.")]
Quiet = Annotated[
    float | None,
    typer.Option(
        "--until-quiet",
        metavar="SECONDS",
        min=0,
        help="End when no key of the source has changed for so long.",
    ),
]
Replace = Annotated[
    bool, _flag("--replace", "The target may have keys: delete those that the source lacks.")
]
Merge = Annotated[
    bool, _flag("--merge", "The target may have keys: keep those that the source lacks.")
]
Compare = Annotated[bool, _flag("--compare", "Only compare; write nothing.")]
Patience = Annotated[
    float,
    typer.Option(
        "--patience", metavar="SECONDS", min=0, help="How long a side that fails is tried again."
    ),
]
CaFile = Annotated[Path | None, _file("--redis-cacert", "Trust these CAs for rediss://.")]
CertFile = Annotated[Path | None, _file("--redis-cert", "Show this certificate to rediss://.")]
KeyFile = Annotated[Path | None, _file("--redis-key", "The private key of --redis-cert.")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("import")(reads_settings(import_))
    app.command("export")(reads_settings(export))


def import_(
    source: Annotated[str, typer.Argument(metavar="URL|FILE", help=f"A dump.rdb, or {_URL}")],
    once: Once = False,
    quiet_s: Quiet = None,
    replace: Replace = False,
    merge: Merge = False,
    compare: Compare = False,
    patience_s: Patience = 300,
    cacert: CaFile = None,
    cert: CertFile = None,
    key: KeyFile = None,
    program: Annotated[
        str | None,
        typer.Option(
            "--server",
            metavar="PROGRAM",
            help="The server that reads a FILE.",
            show_default="redis-server or valkey-server",
        ),
    ] = None,
    nodes: Annotated[list[str] | None, typer.Option("--to", metavar="URL", help=_NODES)] = None,
    url: Urls = None,
) -> None:
    """Copy all keys from Redis, Valkey or Dragonfly, follow their changes, and compare.

    When it is in step, stop the programs that write, and press Ctrl-C: it copies the last changes
    and compares all keys. The source is only read.

    Exit status 0: both are equal. 1: keys differ, were left out, or do not fit. 2: refused.
    3: a side cannot be reached. 4: the source is still being written.
    """
    flags = once, quiet_s, replace, merge, compare, patience_s
    _run(Request(True, source, nodes, url, *flags, (cacert, cert, key), program))


def export(
    target: Annotated[str, typer.Argument(metavar="URL", help=_URL)],
    once: Once = False,
    quiet_s: Quiet = None,
    replace: Replace = False,
    merge: Merge = False,
    compare: Compare = False,
    patience_s: Patience = 300,
    cacert: CaFile = None,
    cert: CertFile = None,
    key: KeyFile = None,
    nodes: Annotated[list[str] | None, typer.Option("--from", metavar="URL", help=_NODES)] = None,
    url: Urls = None,
) -> None:
    """Copy all keys to Redis, Valkey or Dragonfly, follow their changes, and compare.

    It works as import does, and has the same exit statuses.
    """
    flags = once, quiet_s, replace, merge, compare, patience_s
    _run(Request(False, target, nodes, url, *flags, (cacert, cert, key)))


def _run(request: Request) -> None:
    if request.replace and (request.merge or request.compare):
        raise typer.BadParameter("--replace goes with neither --merge nor --compare")
    from raftcache.cli.migrate import session

    raise typer.Exit(session.run(request))
