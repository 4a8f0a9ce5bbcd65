"""The aiohttp middlewares, which run in the order of ``MIDDLEWARES``.

A request that takes the fast path (see ``transport.fastpath``) skips all of them.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from raftcache.server.http.endpoint import ENDPOINT, Endpoint
from raftcache.server.http.login import authenticate, wait_for_user_table
from raftcache.server.http.problems import ProblemError, ProblemType, bad_request
from raftcache.server.http.query import TimeoutQuery, parse_query, split_target
from raftcache.server.http.request import (
    PAGES,
    authorize,
    connection_of,
    context_of,
    opens_page,
    reject_body,
    reject_if_revoked,
    server_of,
    user_of,
)
from raftcache.server.http.transport.connection import disconnect_problem
from raftcache.server.http.transport.protocol import handler_of
from raftcache.server.net.connection import DisconnectReason

ROUTES: Final = web.AppKey("routes", dict[web.AbstractRoute, Endpoint])
CLIENT_CLOSED_REQUEST: Final = 499
"""Status recorded if the connection is lost before the response begins, as in nginx."""

_ADMITTED: Final = web.RequestKey("admitted", Endpoint)
"""The endpoint of a request that has passed access control."""
_RESTRICTING_HEADERS: Final = (
    "If-Match",
    "If-None-Match",
    "If-Modified-Since",
    "If-Unmodified-Since",
    "Idempotency-Key",
    "Idempotency-Time",
)
"""Headers that restrict when a write is applied."""
_PLAIN_TEXT: Final = {
    "Content-Type": "text/plain; charset=utf-8",
    "X-Content-Type-Options": "nosniff",
}
_METHOD_ORDER: Final = ("GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS")

_log: Any = structlog.get_logger("raftcache.server.http")


# native="put_http_reply"
@web.middleware
async def observe(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Record the request in the metrics, and as a trace span if it has a ``traceparent``."""
    server = server_of(request)
    end_span = None
    started = server.service.now()
    if (traces := server.context.traces) and (parent := request.headers.get("traceparent")):
        state = ",".join(request.headers.getall("tracestate", ()))
        tls = connection_of(request).tls
        end_span = traces.request(parent, state, request.method, tls, handler_of(request).context)
    try:
        response = await handler(request)
    except asyncio.CancelledError:
        _record(request, CLIENT_CLOSED_REQUEST, started, end_span)
        raise
    _record(request, response.status, started, end_span)
    return response


def _record(
    request: web.Request, status: int, started: float, end_span: Callable[[str, int], None] | None
) -> None:
    server = server_of(request)
    protocol = handler_of(request)
    endpoint = request.get(_ADMITTED)
    status = protocol.status or status  # a stream keeps the status with which it began
    seconds = max(0.0, server.service.now() - started - protocol.waited_s)
    server.counters.observe("other" if endpoint is None else endpoint.name, status, seconds)
    if end_span and endpoint and endpoint.requires_auth:
        end_span(endpoint.path, status)


# native="put_problem"
@web.middleware
async def render_problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn exceptions into problem documents, or disconnect if the response has begun."""
    try:
        return await handler(request)
    except ProblemError as problem:
        problem.explain_unavailability(server_of(request).service.reporter.no_cluster_reason)
        response = problem.response()
        if opens_page(request):
            response.headers.update(_PLAIN_TEXT)
            response.body = problem.detail.encode()
    except web.HTTPRedirection as redirect:
        response = web.Response(status=redirect.status, headers=redirect.headers)
    except web.HTTPClientError as error:
        response = _problem_for(error).response()
    except Exception as error:
        transport = request.transport
        endpoint = request.get(ENDPOINT)
        if isinstance(error, ConnectionError) and (transport is None or transport.is_closing()):
            return web.Response(status=CLIENT_CLOSED_REQUEST)
        _log.exception("request failed", operation="other" if endpoint is None else endpoint.name)
        text = "Internal error. See this node's log for details."
        response = ProblemError(ProblemType.INTERNAL, text).response()
    if handler_of(request).status and request.transport is not None:
        request.transport.close()
    return response


def _problem_for(error: web.HTTPClientError) -> ProblemError:
    """Return the ``ProblemError`` for an error from aiohttp's router or WebSocket handshake."""
    if isinstance(error, web.HTTPMethodNotAllowed):
        names = ", ".join(sorted(error.allowed_methods, key=_METHOD_ORDER.index))
        text = f"Allowed methods for this path: {names}."
        return ProblemError(ProblemType.METHOD_NOT_ALLOWED, text, headers={"Allow": names})
    if isinstance(error, web.HTTPNotFound):
        text = "Unknown path. See /openapi.json for all endpoints; keys are under /v1/keys/."
        return ProblemError(ProblemType.NOT_FOUND, text)
    reason = (error.text or error.reason).partition("\n")[0][:200]
    return bad_request(f"The request is invalid: {reason.strip(' .:')}.")


# native="parse_request_line"
@web.middleware
async def identify_endpoint(request: web.Request, handler: Handler) -> web.StreamResponse:
    split_target(request.raw_path)  # rejects a fragment, which the router ignores
    match = request.match_info
    if (error := match.http_exception) is not None:
        if isinstance(error, web.HTTPNotFound) and request.path.removesuffix("/") in PAGES:
            raise web.HTTPFound(request.path.removesuffix("/"))
        assert isinstance(error, web.HTTPClientError)
        raise _problem_for(error)
    request[ENDPOINT] = request.app[ROUTES][match.route]
    return await handler(request)


# native="parse_fields"
@web.middleware
async def check_origin(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject requests that a page of another site may have sent."""
    if request[ENDPOINT].requires_auth:
        connection = connection_of(request)
        hosts = connection.server.hosts
        linkable = request[ENDPOINT].linkable
        hosts.check(request.raw_path, request.headers, tls=connection.tls, linkable=linkable)
    return await handler(request)


# native="has_same_credentials is_denied"
@web.middleware
async def control_access(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject unauthenticated and unauthorized requests, and requests beyond ``max_clients``."""
    endpoint = request[ENDPOINT]
    connection = connection_of(request)
    if endpoint.requires_auth:
        if not connection.access.current:
            await wait_for_user_table(request, endpoint.accesses_data, _deadline(request))
        await authenticate(request)
        connection.reset_revocation()
        authorize(request)
    # The handler of a batch rejects it unless it renews locks.
    if endpoint.accesses_data and not (
        connection.claim_regular_slot() or endpoint.path == "/v1/batch"
    ):
        raise disconnect_problem(DisconnectReason.TOO_MANY_CLIENTS)
    request[_ADMITTED] = endpoint
    try:
        response = await handler(request)
        if endpoint.accesses_data and endpoint.method == "GET" and not response.prepared:
            reject_if_revoked(request)
    except ProblemError as problem:
        if (
            connection.revoked
            and endpoint.requires_auth
            and problem.kind is ProblemType.UNAVAILABLE
        ):
            # Return 401 or 403 if a retry would.
            await authenticate(request)
            authorize(request)
        raise
    return response


def _deadline(request: web.Request) -> float:
    """Return the deadline. A malformed query gets the default and is reported later."""
    with suppress(ProblemError):
        query = parse_query(split_target(request.raw_path)[1], request[ENDPOINT].query)
        if isinstance(query, TimeoutQuery):
            return context_of(request, query).deadline
    return context_of(request, TimeoutQuery()).deadline


# native="parse_fields"
@web.middleware
async def reject_undeclared(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject a body, or a header of a write, that the endpoint would ignore."""
    endpoint = request[ENDPOINT]
    for name in () if endpoint.method == "GET" else _RESTRICTING_HEADERS:
        if name in request.headers and all(x["name"] != name for x in endpoint.request_headers):
            raise bad_request(
                f"This endpoint does not support {name}, so nothing was applied. Omit the header."
            )
    for name in () if endpoint.method == "GET" else request.headers:
        if name.lower().startswith("raftcache-"):
            raise bad_request(
                f"This endpoint does not support {name[:40]}, so nothing was applied. Use a query"
                " parameter, such as ttl, flags or fencing_token."
            )
    if endpoint.body is None:
        await reject_body(request)
    return await handler(request)


@web.middleware
async def audit(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Record an administrative request in the audit log if it was, or may have been, applied.

    Such a request runs to completion even if its connection is lost. Otherwise a client could avoid
    the record by disconnecting.
    """
    if not request[ENDPOINT].audited:
        return await handler(request)
    handler_of(request).cancellable = False
    try:
        response = await handler(request)
    except ProblemError as problem:
        _audit(request, problem.kind.status)
        raise
    _audit(request, response.status)
    return response


def _audit(request: web.Request, status: int) -> None:
    if status < 400 or status == ProblemType.OUTCOME_UNKNOWN.status:
        action = request[ENDPOINT].acl_command or ""
        target = "?".join(split_target(request.raw_path))  # omits credentials in the URL
        fields = {"request": f"{request.method} {target.removesuffix('?')}", "status": str(status)}
        connection = connection_of(request)
        connection.server.context.audit.change(connection, user_of(request).name, action, **fields)


MIDDLEWARES: Final = (
    observe,
    render_problems,
    identify_endpoint,
    check_origin,
    control_access,
    reject_undeclared,
    audit,
)
"""All middlewares, outermost first."""
