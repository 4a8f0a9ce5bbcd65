"""``raftcache serve``: one node, with a flag for each setting."""

from __future__ import annotations

import ctypes
import gc
import inspect
import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftcache.raft.log_entries import CorruptJournalError
from raftcache.runtime.cluster_version import ReleaseError

if TYPE_CHECKING:
    from raftcache.config import Settings
    from raftcache.config.reference import Row

HELP = """Run one node.

Each flag can also be set by an environment variable (--max-memory by RAFTCACHE_MAX_MEMORY) or in a
TOML file (max_memory). Flags override the environment, the environment overrides the file. The
secret and the password have no flags: set RAFTCACHE_SECRET and RAFTCACHE_PASSWORD.
"""

GC_THRESHOLDS = (100_000, 50, 100)
"""Measured: with the collector's defaults the imports of a node take a tenth more CPU time, and p99
under load doubles."""
RETURNED_BYTES = 8 * 1024 * 1024
"""Freed memory goes back to the system from this size on. By default glibc keeps up to 32 MB of
each allocation: 200 MB after some answers of 24 MB. Measured: with 1 MB, a ``SET`` of 100 KB takes
twice the CPU time, since the buffers of each batch are mapped and cleared anew."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
GRACE_AFTER_ORPHANED_S = 20.0


def add_to(app: typer.Typer, *, with_flags: bool) -> None:
    """Register the command; ``with_flags``: with a flag for each setting, not only its name."""
    parameters = [*_own_options(), *_setting_options()] if with_flags else []

    def serve(
        config: Path | None = None, until_stdin_closes: bool = False, **flags: str | bool | None
    ) -> None:
        _serve(config, until_stdin_closes, flags)

    serve.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    serve.__annotations__ = {each.name: each.annotation for each in parameters}
    app.command(help=HELP)(serve)


def _own_options() -> Iterator[inspect.Parameter]:
    config = typer.Option(
        "--config", metavar="FILE", envvar="RAFTCACHE_CONFIG", help="Read settings from this file."
    )
    until_stdin_closes = typer.Option("--until-stdin-closes", hidden=True)
    yield _parameter("config", Annotated[Path | None, config], None)
    yield _parameter("until_stdin_closes", Annotated[bool, until_stdin_closes], False)


def _setting_options() -> Iterator[inspect.Parameter]:
    """A flag for each setting. Values stay text: ``config`` parses and checks them."""
    from raftcache.config.reference import rows

    for row in rows():
        if row.flag is None:
            continue
        names = [f"{row.flag}/--no-{row.flag[2:]}"] if row.switch else [row.flag]
        option = typer.Option(
            *names,
            metavar=None if row.switch else row.metavar,
            help=_help(row),
            show_default=False,
            rich_help_panel=row.section,
        )
        kind: Any = bool if row.switch else str
        yield _parameter(row.name, Annotated[kind | None, option], None)


def _help(row: Row) -> str:
    """The description and the default, in rich's markup."""
    text = row.description.replace("[", "\\[")
    if row.default in (None, "none", "false"):
        return text
    return f"{text} [dim]\\[default: {row.default}][/dim]"


def _parameter(name: str, annotation: Any, default: Any) -> inspect.Parameter:
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default
    )


def _serve(
    config: Path | None, until_stdin_closes: bool, flags: dict[str, str | bool | None]
) -> None:
    gc.set_threshold(*GC_THRESHOLDS)
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, RETURNED_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, RETURNED_BYTES)
    from raftcache.config import SettingsError, exposure, load

    try:
        settings = load(flags, config)
    except SettingsError as error:
        for problem in error.problems:
            print(f"raftcache serve: {problem}", file=sys.stderr)
        if any(problem.startswith("members: not given") for problem in error.problems):
            hint = "`raftcache demo` starts a cluster on this machine without any settings"
            print(f"raftcache serve: {hint}", file=sys.stderr)
        raise typer.Exit(2) from None
    if until_stdin_closes:
        threading.Thread(target=_stop_when_stdin_closes, daemon=True).start()
    import asyncio

    import structlog
    import uvloop

    from raftcache.cli.process import run
    from raftcache.runtime import logs as log
    from raftcache.storage.data_directory import StorageError

    log.configure(settings.node, settings.log_level, settings.log_format, settings.log_lines_per_s)
    if config is not None and (warning := exposure(config)) is not None:
        structlog.get_logger().warning(warning)
    settings = _with_open_files(settings)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(run(settings))
    except (OSError, StorageError, CorruptJournalError, ReleaseError) as error:
        # An address that is taken, a disk that cannot be used: for the operator, not the developer.
        print(f"raftcache serve: {error}", file=sys.stderr)
        raise typer.Exit(1) from None


def _with_open_files(settings: Settings) -> Settings:
    """The settings, with fewer clients if the system does not let this process open so many
    files."""
    import structlog

    from raftcache.runtime.process import allow_clients

    fewer = allow_clients(settings.max_clients)
    if fewer == settings.max_clients:
        return settings
    structlog.get_logger().warning(
        "fewer clients than max_clients: the limit of open files is too low (ulimit -Hn)",
        max_clients=fewer,
    )
    return settings.model_copy(update={"max_clients": fewer})


def _stop_when_stdin_closes() -> None:
    """Stop when the process that started this one ends, however it ends: it holds the other end of
    our standard input. A pipe works on every system, notices ``kill -9`` too, and allows an orderly
    stop; if that takes too long (a hung event loop), the process ends anyway."""
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(GRACE_AFTER_ORPHANED_S)
    os._exit(1)
