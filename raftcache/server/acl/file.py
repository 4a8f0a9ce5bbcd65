"""Loading of ``password_file``, and of ``users_file``, which replaces the replicated user table."""

import codecs
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raftcache.common.credential_format import significant_lines
from raftcache.config import Settings
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import (
    NO_FINAL_NEWLINE,
    Contents,
    WatchedFiles,
    check_last_line,
    read_credentials,
)
from raftcache.server.acl.rules import parse_file
from raftcache.server.acl.user import DEFAULT, User


def watch_passwords(
    runtime: Runtime, settings: Settings, on_change: Callable[[list[bytes]], object]
) -> WatchedFiles[list[bytes]]:
    """Load ``password_file``, or raise ``UnusableFileError``."""
    path = settings.password_file
    return WatchedFiles(
        runtime,
        "password_file",
        [path],
        partial(read_credentials, path),
        on_change,
        settings.reload_interval,
        check_change=partial(check_last_line, path),
    )


def watch_users(
    runtime: Runtime, settings: Settings, on_change: Callable[[dict[bytes, User]], object]
) -> WatchedFiles[dict[bytes, User]]:
    """Load ``users_file``, or raise ``UnusableFileError``."""
    return WatchedFiles(
        runtime,
        "users_file",
        [settings.users_file],
        partial(_load_users, settings),
        on_change,
        settings.reload_interval,
        check_change=partial(_check_change, settings),
        confidential=True,
    )


def _check_change(settings: Settings, before: Contents, after: Contents) -> None:
    """Raise ``ValueError`` if the changed ``users_file`` looks partially written.

    A truncated file could grant extra permissions, because it may lack the end of a user's rules or
    the line that restricts the user ``default``.
    """
    old, new = before[0] or b"", after[0] or b""
    path = str(settings.users_file)
    users = _load_users(settings, new)
    if not new.endswith(b"\n"):
        raise ValueError(f"{path}: {NO_FINAL_NEWLINE}")
    if DEFAULT not in users and DEFAULT in parse_users(old, path):
        raise ValueError(
            f"{path}: the file no longer defines the user default, which would get all"
            " permissions; add a line for that user"
        )


def parse_users(content: bytes, path: str) -> dict[bytes, User]:
    """Parse a Redis ``aclfile`` that a person wrote. Raises ``ValueError`` if it is ambiguous."""
    for place, line in significant_lines(content, path):
        if line.lstrip().startswith("#"):
            continue
        if re.search(r"\s#+(\s|$)", line):
            raise ValueError(f"{place}: a comment follows the rules; move it to a line of its own")
        if re.search(r"""\s>(["'].*["'])?(\s|$)""", line):
            raise ValueError(
                f"{place}: a password is empty or in quotes; write it directly after the >"
            )
    return parse_file(content.removeprefix(codecs.BOM_UTF8), path)


def _load_users(settings: Settings, content: bytes) -> dict[bytes, User]:
    """Parse and validate the content of ``users_file``.

    A password in the node's settings always applies to the user ``default``, even if the file marks
    that user ``nopass``, as files saved by Redis do. If the file omits ``default``, unauthenticated
    clients get access as that user only if ``allow_unauthenticated`` is set.
    """
    users = parse_users(content, str(settings.users_file))
    if not users:
        raise ValueError(f"{settings.users_file}: the file defines no users")
    if DEFAULT in users:
        users[DEFAULT] = replace(users[DEFAULT], configured=settings.has_password)
    if not (settings.has_password or settings.allow_unauthenticated):
        default = users.setdefault(DEFAULT, User(DEFAULT))
        if default.enabled and default.no_password and settings.exposed_addresses:
            raise ValueError(
                f"{settings.users_file}: the user default is enabled with nopass, and"
                f" {settings.exposed_addresses[0]} is reachable from other hosts; set a password,"
                " disable the user, or set allow_unauthenticated = true"
            )
    return users
