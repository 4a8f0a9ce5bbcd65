"""The command line: run a node or a demo cluster, look at a cluster, and use it from the shell.

- ``serve``: runs one node, as a ``process`` that tells ``systemd`` how it is.
- ``demo``: runs a cluster on this machine, with ``local_cluster`` and ``ports``.
- ``init``: writes the settings of a new cluster, and the systemd unit.
- ``ready``: the health check of containers.
- ``keys``: get, set, del, incr, ttl, expire, keys and flush.
- ``status``, ``removal``, ``recovery``: for operators; ``moves`` has words that they share.
- ``backups``: backup, restore and verify-backup.
- ``migration``: import from Redis and its like, and export to them.
- ``bench``: measures throughput and latency with the load generator in ``load``.
- ``certs``: makes a CA and certificates.
- ``client``: HTTP for these commands.

Modules import what a command needs when it runs: ``raftcache get`` loads nothing of a server, and
``raftcache serve`` nothing of a client.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import typer


def _version(asked: bool) -> None:
    if asked:
        from raftcache import __version__
        from raftcache.native import ENABLED

        print(f"raftcache {__version__}{'' if ENABLED else ' (pure Python)'}")
        sys.exit()


def build(command: str | None) -> typer.Typer:
    """The application for ``command``. Only for ``serve`` it has the flags of ``serve``: to make
    them takes longer than most other commands run."""
    import typer

    from raftcache.cli import (
        backups,
        bench,
        certs,
        demo,
        init,
        keys,
        ready,
        recovery,
        removal,
        serve,
        status,
    )
    from raftcache.cli.migration import command as migration

    def root(
        version: bool = typer.Option(
            False, "--version", help="Show the version and exit.", callback=_version, is_eager=True
        ),
    ) -> None:
        pass

    app = typer.Typer(
        name="raftcache",
        help="A strongly consistent, replicated, bounded cache.",
        no_args_is_help=True,
        rich_markup_mode="rich",
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(root)
    serve.add_to(app, with_flags=command == "serve")
    demo.add_to(app)
    init.add_to(app)
    status.add_to(app)
    ready.add_to(app)
    removal.add_to(app)
    recovery.add_to(app)
    backups.add_to(app)
    keys.add_to(app)
    migration.add_to(app)
    bench.add_to(app)
    certs.add_to(app)
    return app


def main() -> None:
    """Run the command in the process's arguments."""
    if sys.argv[1:] in (["ready"], ["ready", "--alive"]):
        from raftcache.cli import ready

        ready.check(alive="--alive" in sys.argv)
    words = (word for word in sys.argv[1:] if not word.startswith("-"))
    build(next(words, None))(prog_name="raftcache")
