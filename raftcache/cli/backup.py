"""The ``backup``, ``restore`` and ``verify-backup`` commands (docs/operate/backup-restore.md)."""

import contextlib
from collections.abc import Iterator
from typing import Annotated, Final

import typer

from raftcache.cli.options import UrlsOption
from raftcache.common.terminal import echo
from raftcache.tools import http_client
from raftcache.tools.errors import CommandError
lazy from raftcache.tools.backup import create, nodes, progress, storage
lazy from raftcache.tools.backup import restore as restore_tool

DEFAULT_WAIT_S: Final = 60.0

SourceArgument = Annotated[
    str,
    typer.Argument(
        metavar="FILE|URL", help="Backup to read: a file, s3://BUCKET/KEY, or - for standard input."
    ),
]
QuietOption = Annotated[bool, typer.Option("--quiet", "-q", help="Print only errors.")]
WaitOption = Annotated[
    float,
    typer.Option(
        "--wait",
        metavar="SECONDS",
        min=0,
        help="How long to retry while the cluster is unavailable, for example during an election.",
    ),
]


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        raise CommandError("interrupted", 130) from None


def backup(
    target: Annotated[
        str,
        typer.Argument(
            metavar="FILE|URL",
            help="Destination: a file, s3://BUCKET/KEY, or - for standard output.",
        ),
    ],
    url: UrlsOption = None,
    wait_s: WaitOption = DEFAULT_WAIT_S,
    quiet: QuietOption = False,
) -> None:
    """Create a point-in-time backup of a running cluster.

    The cluster remains available during the backup. The destination is created or replaced only
    when the backup is complete.

    Exit status: 0 on success; 1 if the destination cannot be written or the request is rejected; 3
    if the cluster is unavailable.
    """
    with _interruptible(), nodes.FailoverClient(http_client.base_urls(url), wait_s) as cluster:
        summary = create.create_backup(cluster, target, progress.BackupProgress(quiet))
        if not quiet:
            echo(summary, err=storage.is_standard_output(target))


def restore(
    source: SourceArgument,
    replace: Annotated[
        bool, typer.Option("--replace", help="Delete all existing keys first.")
    ] = False,
    merge: Annotated[
        bool,
        typer.Option(
            "--merge", help="Keep existing keys, overwriting those that are also in the backup."
        ),
    ] = False,
    evict: Annotated[
        bool, typer.Option("--evict", help="Allow evictions if the backup does not fit in memory.")
    ] = False,
    users: Annotated[
        bool,
        typer.Option(
            "--users", help="Also restore ACL users, replacing users with the same names."
        ),
    ] = False,
    overwrite_users: Annotated[
        bool,
        typer.Option(
            "--overwrite-users",
            help="Restore ACL users even if they have changed since the backup. Implies --users.",
        ),
    ] = False,
    url: UrlsOption = None,
    wait_s: WaitOption = DEFAULT_WAIT_S,
    quiet: QuietOption = False,
) -> None:
    """Restore a backup into a cluster of any size.

    The cluster must be empty unless --replace or --merge is specified. The entire backup is
    verified before anything is written. Expired keys are skipped.

    Exit status: 0 on success; 1 if the restore is rejected or the backup is corrupt; 3 if the
    cluster is unavailable; 4 if the restore is incomplete. With status 1 or 3, nothing was written.
    """
    if replace and merge:
        raise typer.BadParameter("--replace and --merge are mutually exclusive")
    with _interruptible(), nodes.FailoverClient(http_client.base_urls(url), wait_s) as cluster:
        options = restore_tool.RestoreOptions(
            replace, merge, evict, users or overwrite_users, overwrite_users
        )
        summary = restore_tool.restore(cluster, source, options, progress.BackupProgress(quiet))
        if not quiet:
            echo(summary)


def verify_backup(
    source: SourceArgument,
    max_page_bytes: Annotated[
        int,
        typer.Option(
            metavar="BYTES",
            min=0,
            show_default=False,
            help="Largest backup page to accept, after decompression. Needed only if the backup"
            " contains values larger than 64 MB.",
        ),
    ] = 0,
    quiet: QuietOption = False,
) -> None:
    """Verify the integrity of a backup and summarize its contents.

    This command does not connect to a cluster.

    Exit status: 0 if the backup is valid; 1 otherwise.
    """
    with _interruptible():
        summary = restore_tool.verify(source, progress.BackupProgress(quiet), max_page_bytes)
        if not quiet:
            echo(summary)
