"""Users, authentication and permissions for all protocols, modeled on Redis ACLs.

- ``access``: the users of a node, and authentication of clients.
- ``client``: the attributes of a connection that this package uses.
- ``user``: a user, the permissions that a request requires, and the check between them.
- ``rules``: parses and formats the rules of ``ACL SETUSER``.
- ``categories``: command names and their ACL categories.
- ``file``: loads ``users_file``.
- ``passwords``: password hashing and its work queue.
- ``failures``: counts and logs failed authentication attempts.
- ``audit``: the audit log and ``ACL LOG``.

``cluster.metadata.users`` replicates the users. ``compat.redis.server.permissions`` determines the
permissions that a Redis command requires.
"""

from raftcache.server.acl.access import Access, Login, LoginFailure
from raftcache.server.acl.user import (
    ALL_DATABASES,
    ANY,
    READ,
    WRITE,
    Denial,
    RequiredPermissions,
    User,
)

__all__ = [
    "ALL_DATABASES",
    "ANY",
    "READ",
    "WRITE",
    "Access",
    "Denial",
    "Login",
    "LoginFailure",
    "RequiredPermissions",
    "User",
]
