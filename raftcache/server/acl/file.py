"""Loading of ``users_file``, a Redis ``aclfile`` that replaces the replicated user table."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from raftcache.cluster.warnings import Warnings
from raftcache.config import Settings
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import NO_FINAL_NEWLINE, Contents, WatchedFiles
from raftcache.server.acl.access import Access
from raftcache.server.acl.rules import describe, parse_file
from raftcache.server.acl.user import DEFAULT, User


def watch_users(
    runtime: Runtime, settings: Settings, access: Access, warnings: Warnings
) -> WatchedFiles[dict[bytes, User]]:
    """Load ``users_file`` into ``access`` and return a watcher that reloads it on change.

    Raises:
        UnusableFileError: The file cannot be read or is invalid.
    """

    def use(users: dict[bytes, User]) -> None:
        access.set_users(users)
        warnings.compare_confidential("users_file", map(describe, users.values()))

    load = partial(_parse_users, settings)
    paths = [settings.users_file]
    watched = WatchedFiles(
        runtime,
        "users_file",
        paths,
        load,
        use,
        settings.reload_interval,
        check_change=partial(_check_change, settings),
        confidential=True,
    )
    use(watched.value)
    access.reload = watched.check
    return watched


def _check_change(settings: Settings, before: Contents, after: Contents) -> None:
    """Raise ``ValueError`` if the changed ``users_file`` looks partially written.

    A truncated file could grant extra permissions, because it may lack the end of a user's rules or
    the line that restricts the user ``default``.
    """
    old, new = before[0] or b"", after[0] or b""
    path = str(settings.users_file)
    users = _parse_users(settings, new)
    if not new.endswith(b"\n"):
        raise ValueError(f"{path}: {NO_FINAL_NEWLINE}")
    if DEFAULT not in users and DEFAULT in parse_file(old, path):
        raise ValueError(
            f"{path}: the file no longer defines the user default, which would get all"
            " permissions; add a line for that user"
        )


def _parse_users(settings: Settings, content: bytes) -> dict[bytes, User]:
    """Parse and validate the content of ``users_file``.

    A password in the node's settings always applies to the user ``default``, even if the file marks
    that user ``nopass``, as files saved by Redis do. If the file omits ``default``, unauthenticated
    clients get access as that user only if ``allow_unauthenticated`` is set.
    """
    users = parse_file(content, str(settings.users_file))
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
