"""Rights of HTTP and memcached clients. Each of their requests counts as a command of Redis, and
needs what that command needs on the same keys (``server.acl``)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftcache.cache.databases import database_of, name_of
from raftcache.server.acl import Denial, Need
from raftcache.server.resp.permissions import need_of
from raftcache.server.resp.table import TABLE

if TYPE_CHECKING:
    from raftcache.server.net.connection import ClientConnection


def needs_on(command: str, keys: Iterable[bytes]) -> list[Need]:
    """What a command on one key needs for each of these stored keys. A need for each key, as if
    each had a command of its own: another selector may allow it."""
    name = command.upper().encode()
    ((mode, _), *_) = need_of(TABLE[name], [name, b"key"], 0).keys
    return [Need(command, ((mode, (name_of(key),)),), (database_of(key),)) for key in keys]


def refusal_of(connection: ClientConnection, needs: Iterable[Need]) -> Denial | None:
    """The first right that the client's user lacks, which the audit is told; ``None``: none."""
    user = connection.user
    assert user is not None
    denial = next(filter(None, map(user.denial, needs)), None)
    if denial is not None:
        connection.server.context.audit.refusal(connection, user.name, *denial)
    return denial
