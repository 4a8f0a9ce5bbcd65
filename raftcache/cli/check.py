"""``serve --check``, which loads a node's files as a start does, but binds and writes nothing."""

import json
import os
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from raftcache.common.terminal import echo
from raftcache.config import Settings
from raftcache.config.load import SECRET_SETTINGS
from raftcache.config.reference import rows
from raftcache.config.types import DURATION, SIZE, format_value, syntax_of
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import NO_FINAL_NEWLINE, Problem, UnusableFileError
from raftcache.server.acl.file import watch_passwords, watch_users
from raftcache.server.net.tls import TlsManager
from raftcache.tools.errors import EXIT_USAGE, CommandError


async def check(settings: Settings, warnings: list[str]) -> None:
    """Print the effective settings and any warnings, or raise ``CommandError``."""
    runtime = AsyncioRuntime()
    errors = [*_path_errors(settings)]
    problems: list[Problem] = []
    try:
        for load in (_load_passwords, _load_users, _load_peer_files, _load_tls_files):
            try:
                problems += load(runtime, settings)
            except UnusableFileError as error:
                errors.append(str(error))
    finally:
        runtime.close()
    if errors:
        raise CommandError("\n".join(errors), EXIT_USAGE)
    echo("\n".join(_toml_lines(settings)))
    for warning in (*warnings, *(message for _, message in problems)):
        echo(f"raftcache serve: warning: {warning}", err=True)
    echo("The configuration is valid.", err=True)


def _load_passwords(runtime: AsyncioRuntime, settings: Settings) -> Iterator[Problem]:
    if settings.password_file is not None:
        yield from watch_passwords(runtime, settings, _ignore).problems()


def _load_users(runtime: AsyncioRuntime, settings: Settings) -> Iterator[Problem]:
    if settings.users_file is not None:
        yield from watch_users(runtime, settings, _ignore).problems()
        if not settings.users_file.read_bytes().endswith(b"\n"):
            yield "reload", f"a running node will not reload users_file: {NO_FINAL_NEWLINE}"


def _load_peer_files(runtime: AsyncioRuntime, settings: Settings) -> Iterator[Problem]:
    yield from NodeCredentials(runtime, settings, _ignore).problems()


def _load_tls_files(runtime: AsyncioRuntime, settings: Settings) -> Iterator[Problem]:
    if settings.tls_cert_file is not None:
        yield from TlsManager(runtime, settings, _ignore).problems()


def _ignore(loaded: object) -> None:
    pass


def _path_errors(settings: Settings) -> Iterator[str]:
    """Check the paths that a node writes. Permissions are not checked, as the user may differ."""
    if (directory := settings.data_dir) is not None:
        existing = next(x for x in (directory, *directory.absolute().parents) if os.path.exists(x))
        if not os.path.isdir(existing):
            yield f"data_dir: {existing} is not a directory"
    if (log := settings.audit_log) is not None:
        if os.path.isdir(log):
            yield f"audit_log: {log} is a directory"
        elif not os.path.isdir(log.parent):
            yield f"audit_log: the directory {log.parent} does not exist"


def _toml_lines(settings: Settings) -> Iterator[str]:
    for section, section_rows in groupby(rows(), lambda row: row.section):
        yield f"# {section}"
        for row in section_rows:
            value = getattr(settings, row.name)
            if value is None:
                yield f"# {row.name} is not set"
            elif row.name in SECRET_SETTINGS:
                yield f"# {row.name} is set (hidden)"
            elif row.name != "members":
                yield f"{row.name} = {_toml_value(row.name, value)}"
        yield ""
    for member in settings.members:
        yield "[[members]]"
        for name, text in member.model_dump(exclude_none=True).items():
            yield f"{name} = {json.dumps(text, ensure_ascii=False)}"


def _toml_value(name: str, value: Any) -> str:
    kind = syntax_of(Settings.model_fields[name])
    if kind in (DURATION, SIZE):
        value = format_value(kind, value)
    return json.dumps(value, ensure_ascii=False, default=os.path.abspath)
