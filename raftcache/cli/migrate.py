"""The ``import`` and ``export`` commands, which run ``compat.redis.migrate.session``."""

from pathlib import Path
from typing import Annotated, Final

import typer

from raftcache.cli.options import UrlsOption
lazy from raftcache.compat.redis.migrate.session import MigrationOptions, run


def _flag(name: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(name, help=text)
    return option


def _file(name: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(
        name, metavar="FILE", exists=True, dir_okay=False, help=text
    )
    return option


_URL_HELP: Final = (
    "redis://HOST:PORT, rediss://HOST:PORT (TLS) or unix:///PATH. Append /N after the port to"
    " copy only database N. Set credentials in REDIS_USERNAME and REDIS_PASSWORD, or in the URL."
)
_NODES_HELP: Final = "Redis URL of a raftcache node, to override discovery. May be repeated."
OnceOption = Annotated[
    bool, _flag("--once", "Copy and verify once, without copying later changes.")
]
UntilIdleOption = Annotated[
    float | None,
    typer.Option(
        "--until-idle",
        metavar="SECONDS",
        min=0,
        help="Finish when no source key has changed for this long.",
    ),
]
ReplaceOption = Annotated[
    bool, _flag("--replace", "Allow a nonempty target, and delete keys not in the source.")
]
MergeOption = Annotated[
    bool, _flag("--merge", "Allow a nonempty target, and keep keys not in the source.")
]
CompareOption = Annotated[
    bool, _flag("--compare", "Compare the source and target without writing.")
]
RetryTimeoutOption = Annotated[
    float,
    typer.Option(
        "--retry-timeout",
        metavar="SECONDS",
        min=0,
        help="How long to retry if the source or target is unavailable.",
    ),
]
CaFile = Annotated[Path | None, _file("--redis-cacert", "CA certificates for rediss://.")]
CertFile = Annotated[Path | None, _file("--redis-cert", "Client certificate for rediss://.")]
KeyFile = Annotated[Path | None, _file("--redis-key", "Private key for --redis-cert.")]


def import_(
    source: Annotated[
        str, typer.Argument(metavar="URL|FILE", help=f"RDB file or server URL: {_URL_HELP}")
    ],
    once: OnceOption = False,
    idle_s: UntilIdleOption = None,
    replace: ReplaceOption = False,
    merge: MergeOption = False,
    compare: CompareOption = False,
    retry_timeout_s: RetryTimeoutOption = 300,
    cacert: CaFile = None,
    cert: CertFile = None,
    key: KeyFile = None,
    program: Annotated[
        str | None,
        typer.Option(
            "--server",
            metavar="PROGRAM",
            help="Server executable used to load an RDB file.",
            show_default="redis-server or valkey-server",
        ),
    ] = None,
    nodes: Annotated[
        list[str] | None, typer.Option("--to", metavar="URL", help=_NODES_HELP)
    ] = None,
    url: UrlsOption = None,
) -> None:
    """Import all keys from Redis, Valkey or Dragonfly, and keep them in sync until cutover.

    When the target is in sync, stop all writers and press Ctrl-C. The command then copies the final
    changes and compares all keys. The source is never modified.

    Exit status: 0 if the source and target match; 1 if keys differ, were skipped, or do not fit; 2
    if the migration is rejected; 3 if a server is unreachable; 4 if the source is still receiving
    writes.
    """
    flags = once, idle_s, replace, merge, compare, retry_timeout_s
    options = MigrationOptions(True, source, nodes, url, *flags, (cacert, cert, key), program)
    raise typer.Exit(run(options))


def export(
    target: Annotated[str, typer.Argument(metavar="URL", help=f"Server URL: {_URL_HELP}")],
    once: OnceOption = False,
    idle_s: UntilIdleOption = None,
    replace: ReplaceOption = False,
    merge: MergeOption = False,
    compare: CompareOption = False,
    retry_timeout_s: RetryTimeoutOption = 300,
    cacert: CaFile = None,
    cert: CertFile = None,
    key: KeyFile = None,
    nodes: Annotated[
        list[str] | None, typer.Option("--from", metavar="URL", help=_NODES_HELP)
    ] = None,
    url: UrlsOption = None,
) -> None:
    """Export all keys to Redis, Valkey or Dragonfly, and keep them in sync until cutover.

    The procedure and exit statuses are the same as for `raftcache import`.
    """
    flags = once, idle_s, replace, merge, compare, retry_timeout_s
    options = MigrationOptions(False, target, nodes, url, *flags, (cacert, cert, key))
    raise typer.Exit(run(options))
