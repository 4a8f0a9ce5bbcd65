"""Permission checks for HTTP and memcached clients.

Each request is authorized as the equivalent Redis command on the same keys (``server.acl``).
"""

from collections.abc import Iterable

from raftcache.cache.databases import database_of, name_of
from raftcache.server.acl import Denial, RequiredPermissions
from raftcache.server.acl.user import KEY_MODES
lazy from raftcache.server.net.connection import ClientConnection


def permissions_for_keys(command: str, keys: Iterable[bytes]) -> list[RequiredPermissions]:
    """Return the permissions to run the single-key ``command`` on each of the stored ``keys``.

    Each key gets its own requirement, because different selectors may allow different keys.
    """
    mode = KEY_MODES[command]
    return [
        RequiredPermissions(command, ((mode, (name_of(key),)),), (database_of(key),))
        for key in keys
    ]


def check_permissions(
    connection: ClientConnection, required: Iterable[RequiredPermissions], *, audits: bool = True
) -> Denial | None:
    """Return the first missing permission, if any, and record it in the audit log if ``audits``."""
    user = connection.identity.user
    assert user is not None
    denial = next(filter(None, map(user.denial, required)), None)
    if denial is not None and audits:
        connection.server.context.audit.denial(connection, user.name, *denial)
    return denial
