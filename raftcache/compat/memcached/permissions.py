"""ACL checks for memcached commands.

Keys are taken from a command's operations just before each submission. The key that is checked is
therefore always the key that is used, however the arguments encode it.
"""

from collections.abc import Iterable

from raftcache.cache.ops import Clear, TakeRefreshLease
from raftcache.compat.memcached.operations import (
    FORBIDDEN,
    UNAVAILABLE,
    MemcachedError,
    Operations,
    key_of,
)
from raftcache.server.acl import ALL_DATABASES, WRITE, RequiredPermissions
from raftcache.server.acl.user import denial_message
from raftcache.server.net.connection import ClientConnection
from raftcache.server.permissions import check_permissions, permissions_for_keys


class PermissionChecker:
    """Checks one command as the equivalent Redis ``commands``, or raises ``MemcachedError``."""

    def __init__(self, connection: ClientConnection, commands: list[str]) -> None:
        assert connection.identity.user is not None
        self._connection = connection
        self._commands = commands
        self._user = connection.identity.user

    def check_command(self, accesses_data: bool) -> None:
        """Check the command before it starts. Data access requires a current user table."""
        if accesses_data and not self._connection.access.current:
            raise MemcachedError(UNAVAILABLE)
        flush = RequiredPermissions("flushall", databases=ALL_DATABASES, all_keys=WRITE)
        self._require(
            flush if name == flush.command else RequiredPermissions(name) for name in self._commands
        )

    def check_keys(self, ops: Operations) -> None:
        """Check that the user may access the keys of ``ops``. Call this before submitting them."""
        keys = [key_of(op) for op in ops if type(op) is not Clear]
        if keys:
            self._require(
                permission
                for name in self._commands
                for permission in permissions_for_keys(name, keys)
            )

    def withholds_lease(self, ops: Operations) -> bool:
        """Return whether ``ops`` request a refresh lease on a key that the user may not write."""
        if not ops or not isinstance(lease := ops[0], TakeRefreshLease):
            return False
        return any(map(self._user.denial, permissions_for_keys("set", (lease.key,))))

    def _require(self, required: Iterable[RequiredPermissions]) -> None:
        if (denial := check_permissions(self._connection, required)) is not None:
            raise MemcachedError(f"{FORBIDDEN} {denial_message(self._user, denial)}")
