"""``Call``: a routed request in the form that aiohttp and the fast path share."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web
from multidict import CIMultiDictProxy

from raftcache.cache.ops import REVOKED, Result, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.server.acl import RequiredPermissions, User
from raftcache.server.acl.user import denial_message
from raftcache.server.http.endpoint import Endpoint
from raftcache.server.http.problems import ProblemError, ProblemType, problem_for_result
from raftcache.server.http.query import parse_key
from raftcache.server.permissions import check_permissions, permissions_for_keys

if TYPE_CHECKING:
    from raftcache.server.http.transport.connection import HttpConnection


class Call(msgspec.Struct, eq=False):
    connection: HttpConnection
    endpoint: Endpoint
    headers: CIMultiDictProxy[str]
    key: bytes = b""
    """The decoded ``{key}``. On aiohttp's path, it is empty until ``read_key``."""
    body: bytes = b""
    query: Any = None
    is_head: bool = False
    request: web.Request | None = None
    """None on the fast path."""
    is_final: bool = False
    """Whether a problem reaches the client. If not, aiohttp will meet the same problem."""
    is_admitted: bool = False
    """Whether the request has passed access control."""
    reports_timeout: bool = False
    """Whether the body of a 200 response reports an operation that may have timed out."""
    context: RequestContext | None = None
    """Set for a planned request while it runs in a task."""

    @property
    def user(self) -> User:
        """The authenticated user, with its current permissions."""
        user = self.connection.identity.user
        assert user is not None
        return user

    def read_key(self) -> bytes:
        """Set and return ``key``, or raise ``ProblemError`` if it is invalid."""
        if self.request is not None:
            self.key = parse_key(self.request.match_info["key"], self.connection.server.limits)
        return self.key

    def checked_context(self) -> RequestContext:
        """Check the ACL lease, and return ``context``. Call it directly before each submission."""
        self.connection.access.check_lease()
        assert self.context is not None
        return self.context

    def authorize(self) -> None:
        """Raise ``ProblemError`` unless the user has the permissions that the endpoint declares."""
        if not self.connection.access.current and self.endpoint.accesses_data:
            raise problem_for_result(Result(Status.UNAVAILABLE))
        if not self.user.unrestricted:
            self.require(self.endpoint.required_permissions(self.read_key))

    def require(self, *required: RequiredPermissions) -> None:
        """Raise ``ProblemError`` unless the user has all ``required`` permissions."""
        denial = check_permissions(self.connection, required, audits=self.is_final)
        if denial is not None:
            text = f"{denial_message(self.user, denial, verbose=True)[:500]}. Nothing was applied."
            raise ProblemError(ProblemType.FORBIDDEN, text)

    def require_on_keys(self, command: str, keys: Iterable[bytes]) -> None:
        """Raise ``ProblemError`` unless the user may run ``command`` on each of ``keys``."""
        if not self.user.unrestricted:
            self.require(*permissions_for_keys(command, keys))

    def reject_if_revoked(self) -> None:
        """Raise ``ProblemError`` if the request has been revoked. Nothing may have been applied."""
        self.connection.access.check_lease()
        if self.connection.revoked:
            raise problem_for_result(REVOKED)


CALL: Final = web.RequestKey("call", Call)
