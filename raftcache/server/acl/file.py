"""``users_file``: users in a file as Redis's ``aclfile``, instead of those in the log."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from raftcache.config import Settings
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import NO_FINAL_NEWLINE, Watched
from raftcache.server.acl.access import Access
from raftcache.server.acl.rules import parse_file
from raftcache.server.acl.user import DEFAULT, User


def watch_users(runtime: Runtime, settings: Settings, access: Access) -> Watched[dict[bytes, User]]:
    """Give ``access`` the users of the file, now and when it changes. Raises
    ``UnusableFileError``."""
    load, paths = partial(_users_in, settings), [settings.users_file]
    watched = Watched(
        runtime,
        "users_file",
        paths,
        load,
        access.set_users,
        settings.reload_interval,
        check_change=partial(_check_change, settings),
    )
    access.set_users(watched.value)
    access.reload = watched.look
    return watched


def _check_change(settings: Settings, old: bytes, new: bytes) -> None:
    """Raise ``ValueError`` if the new content may be truncated in a way that grants permissions."""
    path, users = str(settings.users_file), _users_in(settings, new)
    if not new.endswith(b"\n"):
        raise ValueError(f"{path}: {NO_FINAL_NEWLINE}")
    if DEFAULT not in users and DEFAULT in parse_file(old, path):
        raise ValueError(
            f"{path}: the file no longer defines the user default, which would get all"
            " permissions; add a line for that user"
        )


def _users_in(settings: Settings, content: bytes) -> dict[bytes, User]:
    """A password in the settings is always needed or right for ``default``, even if the file says
    ``nopass``, as one that Redis has saved does. A file that forgets that user opens no node."""
    users = parse_file(content, str(settings.users_file))
    if not users:
        raise ValueError(f"{settings.users_file}: the file defines no user")
    if DEFAULT in users:
        users[DEFAULT] = replace(users[DEFAULT], configured=settings.has_password)
    if not (settings.has_password or settings.open):
        default = users.setdefault(DEFAULT, User(DEFAULT))
        if default.enabled and default.no_password and settings.exposed:
            raise ValueError(
                f"{settings.users_file}: the user default is on and has nopass, and clients of"
                f" other machines can reach {settings.exposed[0]}; give it a password, turn it off,"
                " or set open = true"
            )
    return users
