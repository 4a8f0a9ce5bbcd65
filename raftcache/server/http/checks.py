"""The checks of a request before it reaches its endpoint, for both aiohttp and the fast path.

Add a check to ``CHECKS``, never to a middleware. The fast path skips the sequence only where C has
done the same work, as each check's ``native`` comment declares: for a request without any header
that a check reads. ``tests/native`` fails if a check reads a header or a setting that C ignores.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from raftcache.server.http.call import Call
from raftcache.server.http.login import authenticate
from raftcache.server.http.problems import ProblemError, ProblemType, bad_request
from raftcache.server.net.connection import DisconnectReason
lazy from raftcache.server.http.transport.connection import disconnect_problem

type Check = Callable[[Call], None]
"""Raises ``ProblemError`` to reject a request. It may run twice, once on each path."""

_RESTRICTING_HEADERS: Final = (
    "If-Match",
    "If-None-Match",
    "If-Modified-Since",
    "If-Unmodified-Since",
    "Idempotency-Key",
    "Idempotency-Time",
)
"""Headers that restrict when a write is applied."""


# native="parse_fields"
def check_origin(call: Call) -> None:
    """Reject a request that a page of another site may have sent."""
    endpoint = call.endpoint
    if endpoint.requires_auth:
        connection = call.connection
        target = endpoint.path if call.request is None else call.request.raw_path
        hosts = connection.server.hosts
        hosts.check(target, call.headers, tls=connection.tls, linkable=endpoint.linkable)


# native="is_denied add_request"
def control_access(call: Call) -> None:
    """Reject an unauthorized request, and one beyond ``max_clients``."""
    endpoint = call.endpoint
    if endpoint.requires_auth:
        call.authorize()
    # A batch is rejected later, unless it renews locks.
    if endpoint.accesses_data and not (
        call.connection.claim_regular_slot() or endpoint.path == "/v1/batch"
    ):
        raise disconnect_problem(DisconnectReason.TOO_MANY_CLIENTS)
    call.is_admitted = True


# native="parse_fields"
def reject_undeclared(call: Call) -> None:
    """Reject a header of a write that the endpoint would ignore."""
    endpoint = call.endpoint
    if endpoint.method == "GET":
        return
    headers = call.headers
    for name in _RESTRICTING_HEADERS:
        if name in headers and name not in endpoint.header_names:
            raise bad_request(
                f"This endpoint does not support {name}, so nothing was applied. Omit the header."
            )
    for name in headers:
        if name.lower().startswith("raftcache-"):
            raise bad_request(
                f"This endpoint does not support {name[:40]}, so nothing was applied. Use a query"
                " parameter, such as ttl, flags or fencing_token."
            )


CHECKS: Final[list[Check]] = [check_origin, control_access, reject_undeclared]
"""All checks, in order. The user is authenticated directly before ``control_access``."""


async def unless_revoked[T](call: Call, responding: Awaitable[T]) -> T:
    """Return the response to an admitted request, or raise ``ProblemError`` after a revocation."""
    endpoint = call.endpoint
    try:
        response = await responding
        is_read = endpoint.method == "GET" and endpoint.accesses_data
        if is_read and not getattr(response, "prepared", False):
            call.reject_if_revoked()
    except ProblemError as problem:
        is_unavailable = problem.kind is ProblemType.UNAVAILABLE
        if is_unavailable and call.connection.revoked and endpoint.requires_auth:
            # Return 401 or 403 if a retry would.
            await authenticate(call)
            call.authorize()
        raise
    return response
