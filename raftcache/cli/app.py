"""The Typer application, which registers every command."""

import sys
from collections.abc import Callable

import typer

from raftcache import __version__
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
from raftcache.cli.command import Command, Group
from raftcache.cli.options import with_connection_options


def _print_version(requested: bool) -> None:
    if requested:
        print(f"raftcache {__version__}")
        sys.exit()


def _unwrap(text: str) -> str:
    """Join the lines of each paragraph, so that help text wraps at the terminal width."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


def build(command: str | None) -> typer.Typer:
    """Build the application, with the slow-to-generate flags of ``serve`` only for that command."""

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
