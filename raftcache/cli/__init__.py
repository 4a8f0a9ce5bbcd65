"""The ``raftcache`` command: argument parsing and output.

- ``serve``: runs one node, using ``process``, ``loading``, ``defragmentation`` and ``systemd``.
  ``check``: its option ``--check``.
- ``demo``: runs a local cluster, which ``demo_screen`` shows.
- ``init``: writes the configuration and the systemd unit of a new cluster.
- ``bootstrap``: creates a cluster from its initial members.
- ``ready``: the health check for containers.
- ``keys``: get, set, del, incr, ttl, expire, keys and flush.
- ``status``, ``remove_node``, ``force_recovery``, ``skip_entry``: cluster administration.
  ``health``: the verdict of ``status``.
- ``top``: keys, memory and traffic by prefix.
- ``backup``: backup, restore and verify-backup.
- ``migrate``: import from and export to Redis-compatible servers.
- ``bench``: measures throughput and latency.
- ``certs``: creates a CA and certificates.
- ``options``: options that several commands share. ``command``: errors and ``--help``.
- ``signals``: the effects of signals.

Reusable code is in ``raftcache.tools`` and ``raftcache.testing``. Commands import their
dependencies when they run, so ``raftcache get`` does not load the server.
"""

import gc
import sys
from collections.abc import Callable

lazy import typer

from raftcache import __version__
from raftcache.cli import signals
from raftcache.common.installation import server_problem
lazy from raftcache.cli.command import Command, Group
lazy from raftcache.cli.options import with_connection_options


def _print_version(requested: bool) -> None:
    if requested:
        print(f"raftcache {__version__}")
        sys.exit()


def _unwrap(text: str) -> str:
    """Join the lines of each paragraph, so that help text wraps at the terminal width."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


def build(command: str | None) -> typer.Typer:
    """Build the application, with the slow-to-generate flags of ``serve`` only for that command."""
    from raftcache.cli import (
        backup,
        bench,
        bootstrap,
        certs,
        demo,
        force_recovery,
        init,
        keys,
        migrate,
        ready,
        remove_node,
        serve,
        skip_entry,
        status,
        top,
    )

    def root(
        version: bool = typer.Option(
            False,
            "--version",
            help="Show the version and exit.",
            callback=_print_version,
            is_eager=True,
        ),
    ) -> None:
        pass

    def add_clients(*commands: Callable[..., None]) -> None:
        for each in commands:
            app.command()(with_connection_options(each))

    app = typer.Typer(
        name="raftcache",
        cls=Group,
        help="A strongly consistent distributed cache, built on Raft.",
        no_args_is_help=True,
        rich_markup_mode="rich",
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(root)
    serve.add_to(app, with_flags=command == "serve")
    app.command()(demo.demo)
    app.command()(init.init)
    add_clients(bootstrap.bootstrap, status.status, top.top)
    ready.add_to(app)
    add_clients(remove_node.remove_node, force_recovery.force_recovery, skip_entry.skip_entry)
    add_clients(backup.backup, backup.restore)
    app.command()(backup.verify_backup)
    keys.add_to(app)
    app.command("import")(with_connection_options(migrate.import_))
    add_clients(migrate.export, bench.bench)
    certs.add_to(app)
    for registered in app.registered_commands:
        assert registered.callback is not None
        registered.cls = Command
        registered.help = _unwrap(registered.help or registered.callback.__doc__ or "")
    return app


def main() -> None:
    command = next((arg for arg in sys.argv[1:] if not arg.startswith("-")), None)
    try:
        signals.install(node=command == "serve")
        if sys.argv[1:] in (["ready"], ["ready", "--alive"]):
            from raftcache.cli import ready

            ready.check(alive="--alive" in sys.argv)
        gc.set_threshold(100_000)  # imports create many objects but little garbage
        if problem := server_problem():
            sys.exit(f"raftcache: {problem}")
        app = build(command)
        gc.freeze()  # shortens the final collection at exit
        app(prog_name="raftcache")
    except KeyboardInterrupt:
        sys.exit(130)  # as Typer does once the command runs
    except RuntimeError as error:
        # An interrupted threading.Event.wait can release its lock twice.
        if isinstance(error.__context__, KeyboardInterrupt):
            sys.exit(130)
        raise
