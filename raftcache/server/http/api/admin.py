"""Endpoints for cluster administration, health checks, metrics and documentation."""

import hashlib
from typing import Annotated, Any, Final
from urllib.parse import unquote

import msgspec
from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from raftcache.cache.ops import INT64_MAX, Status
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.status_schema import ClusterStatus, Overview
from raftcache.server.http.api.dashboard import PAGE, POLICY
from raftcache.server.http.endpoint import CACHE_CONTROL, EXAMPLE_NODE, Content, endpoint
from raftcache.server.http.openapi import encode_document
from raftcache.server.http.problems import (
    OPERATION_PROBLEMS,
    ProblemError,
    ProblemType,
    problem_for_result,
)
from raftcache.server.http.query import AnyQuery, Query, TimeoutQuery
from raftcache.server.http.request import connection_of, context_of, server_of
from raftcache.server.http.responses import json_response

_TEXT: Final = {"Content-Type": "text/plain; charset=utf-8"}
_HTML: Final = {"Content-Type": "text/html; charset=utf-8", "Content-Security-Policy": POLICY}


class RemovalResponse(msgspec.Struct):
    """An accepted removal of members."""

    bytes_to_evict: Annotated[
        int,
        Meta(
            description="Estimated size of the keys that will be evicted because they do not fit"
            " on the remaining nodes. Each key counts once, regardless of its replicas."
        ),
    ]


class RecoveryResponse(msgspec.Struct):
    """Result of a forced recovery, which restarts groups from one surviving replica after quorum
    loss.
    """

    groups: Annotated[
        list[int],
        Meta(
            description="IDs of the Raft groups that the forced recovery restarted from this"
            " node's replicas."
        ),
    ]


class BootstrapResponse(msgspec.Struct):
    """Result of a bootstrap request."""

    cluster_id: Annotated[str, Meta(description="ID of the cluster that the node belongs to.")]
    created: Annotated[
        bool,
        Meta(
            description="True if this request created the cluster; false if the node already"
            " belonged to one."
        ),
    ]


class RecoveryQuery(Query, frozen=True, kw_only=True):
    without: Annotated[
        str, Meta(description="Comma-separated IDs of members that are permanently lost.")
    ] = ""
    tokens: Annotated[
        str,
        Meta(
            description="Comma-separated recovery tokens. A token identifies a group and the"
            " replica state from which the group is recovered. To get the tokens, send `GET"
            " /v1/cluster` to this node and copy `recovery_tokens`.",
            pattern=r"^[0-9a-f.]+(,[0-9a-f.]+)*$",
        ),
    ]


class RemoveQuery(TimeoutQuery, frozen=True):
    allow_under_replication: Annotated[
        bool,
        Meta(
            description="Remove the members even if groups would be left with fewer replicas than"
            " the replication factor."
        ),
    ] = False


class SkipQuery(Query, frozen=True):
    index: Annotated[
        int,
        Meta(
            description="Index of the log entry to skip, which the group's replicas have failed to"
            " apply.",
            ge=0,
            le=INT64_MAX,
        ),
    ] = 0
    keep_partial: Annotated[
        bool,
        Meta(
            description="Skip the failing log entry even if it was partly applied, and keep its"
            " partial changes."
        ),
    ] = False
    force: Annotated[
        bool,
        Meta(
            description="Skip the failing log entry even if a minority of the group's replicas is"
            " down."
        ),
    ] = False


class ReadyQuery(Query, frozen=True):
    replicated: Annotated[
        bool,
        Meta(
            description="In addition to the normal readiness checks, require that no problem makes"
            " it unsafe to stop a node, such as a missing replica, a full disk or a broken link."
        ),
    ] = False
    compared: Annotated[
        bool,
        Meta(
            description="Also require that no member is on trial after a change of its release,"
            " and that the running releases have not computed different states."
        ),
    ] = False
    fast: Annotated[
        bool,
        Meta(
            description="Also require that the node is not slow, unless all ready nodes are. Use"
            " this for load balancers, and never for rollouts."
        ),
    ] = False


class TransferQuery(TimeoutQuery, frozen=True):
    to: Annotated[
        str,
        Meta(
            description="ID of the node that should become the group's leader. Defaults to the"
            " node with the most up-to-date replica."
        ),
    ] = ""


@endpoint(
    "getCluster",
    "GET /v1/cluster",
    acl_command="cluster|nodes",
    responses={200: Content(ClusterStatus, headers=CACHE_CONTROL)},
)
async def cluster(request: web.Request, query: Query) -> web.Response:
    """Get the cluster status.

    Returns the members, replica placement and Raft state of the cluster as seen by this node.
    """
    status = server_of(request).service.status()
    topology = server_of(request).service.topology
    members = []
    for member in _with_urls(request, status.members):
        resp = topology.members[member.id].resp if member.id in topology.members else None
        url = topology.url(member.id, resp, connection_of(request).tls, "resp") if resp else None
        members.append(replace(member, redis_url=url))
    return json_response(replace(status, members=tuple(members)))


@endpoint(
    "getOverview",
    "GET /v1/cluster/overview",
    acl_command="info",
    responses={200: Content(Overview, headers=CACHE_CONTROL)},
)
async def overview(request: web.Request, query: Query) -> web.Response:
    """Get an overview of all nodes.

    Returns the state and traffic statistics of every node. The dashboard at `/ui` polls this
    endpoint.
    """
    found = server_of(request).service.overviews.overview()
    return json_response(replace(found, nodes=_with_urls(request, found.nodes)))


def _with_urls(request: web.Request, nodes: tuple[Any, ...]) -> tuple[Any, ...]:
    url = server_of(request).service.topology.url
    tls = connection_of(request).tls
    return tuple(replace(node, url=url(node.id, node.http, tls)) for node in nodes)


@endpoint(
    "bootstrapCluster",
    "POST /v1/cluster/bootstrap",
    acl_command="cluster|reset",
    audited=True,
    responses={200: Content(BootstrapResponse, "The cluster is bootstrapped")},
    problems=(ProblemType.NOT_READY, ProblemType.CHANGE_REJECTED),
)
async def bootstrap(request: web.Request, query: TimeoutQuery) -> web.Response:
    """Bootstrap the cluster.

    Creates the cluster once all initial members are running with empty data directories. The
    request is idempotent. However, if the initial members have lost their data and the nodes that
    joined later are unreachable, the request creates a second, empty cluster.
    """
    result = await server_of(request).service.bootstrapper.request(
        context_of(request, query).deadline
    )
    if result.rejection is not None:
        raise ProblemError(ProblemType.CHANGE_REJECTED, result.rejection)
    if result.pending_reason is not None:
        raise ProblemError(
            ProblemType.NOT_READY, result.pending_reason, headers={"Retry-After": "1"}
        )
    return json_response(BootstrapResponse(result.cluster_id, result.created))


@endpoint(
    "forceRecovery",
    "POST /v1/cluster/force-recovery",
    acl_command="cluster|reset",
    audited=True,
    examples={"tokens": "0.0"},
    responses={
        200: Content(RecoveryResponse, "The groups were recovered from this node's replicas")
    },
    problems=(ProblemType.RECOVERY_NOT_NEEDED, ProblemType.CHANGE_REJECTED),
)
async def force_recovery(request: web.Request, query: RecoveryQuery) -> web.Response:
    """Force recovery from quorum loss.

    Restarts groups from this node's replicas after a majority has lost its data. Writes that this
    node lacks are lost, even if they were acknowledged. The recovery tokens tie the request to the
    state that the operator inspected, so a retry has no effect. Any other token, such as the
    example, returns 409.
    """
    service = server_of(request).service
    try:
        selected = service.forced_recovery.groups_of(_split_commas(query.tokens))
        groups = service.forced_recovery.force(_split_commas(query.without), selected)
    except ValueError as error:
        raise ProblemError(ProblemType.CHANGE_REJECTED, str(error)) from None
    if not groups:
        raise ProblemError(
            ProblemType.RECOVERY_NOT_NEEDED,
            "Forced recovery is not needed, because every group on this node has a leader.",
        )
    return json_response(RecoveryResponse(groups))


def _split_commas(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, text.split(","))))


@endpoint(
    "removeMembers",
    "DELETE /v1/cluster/members/{ids}",
    acl_command="cluster|forget",
    audited=True,
    examples={"ids": "example-node"},
    responses={
        202: Content(
            RemovalResponse,
            "Removal of the members has started; `GET /v1/cluster` reports its progress",
        )
    },
    problems=(ProblemType.CHANGE_REJECTED, ProblemType.OUTCOME_UNKNOWN),
)
async def remove_members(request: web.Request, query: RemoveQuery) -> web.Response:
    """Remove members.

    Moves the members' replicas to the remaining nodes, then removes the members from the cluster.
    Only protected keys must fit on the remaining nodes. Other keys are evicted as needed. An ID
    that is not a member, such as the example, returns 409.
    """
    nodes = _split_commas(unquote(request.match_info["ids"])) or ("",)
    removal = RemoveRequest(nodes, query.allow_under_replication)
    reply = await server_of(request).service.removals.submit(
        removal, context_of(request, query).deadline
    )
    if reply is None:
        raise ProblemError(
            ProblemType.OUTCOME_UNKNOWN,
            "The outcome of the removal is unknown because a group has no leader. Retry the"
            " request.",
        )
    if reply.rejection is not None:
        raise ProblemError(ProblemType.CHANGE_REJECTED, reply.rejection)
    response = json_response(RemovalResponse(reply.bytes_to_evict))
    response.set_status(202)
    return response


@endpoint(
    "transferLeadership",
    "POST /v1/cluster/groups/{group}/transfer",
    acl_command="cluster|failover",
    audited=True,
    examples={"group": 0, "to": EXAMPLE_NODE},
    responses={204: Content(None, "Leadership was transferred")},
    problems=(*OPERATION_PROBLEMS, ProblemType.NOT_FOUND),
)
async def transfer(request: web.Request, query: TransferQuery) -> web.Response:
    """Transfer the leadership of a group."""
    deadline = context_of(request, query).deadline
    result = None
    group = request.match_info["group"]
    if group.isdecimal() and len(group) < 10:
        result = await server_of(request).service.balancer.transfer(
            int(group), query.to or None, deadline
        )
    if result is None or result.status is Status.NOT_FOUND:
        alternative = f" or has no replica on {query.to[:80]!r}" if query.to else ""
        text = f"Group {request.match_info['group'][:10]} does not exist{alternative}."
        raise ProblemError(ProblemType.NOT_FOUND, text)
    if result.status is not Status.OK:
        raise problem_for_result(result)
    return web.Response(status=204)


@endpoint(
    "skipEntry",
    "POST /v1/cluster/groups/{group}/skip-entry",
    acl_command="cluster|reset",
    audited=True,
    examples={"group": 0},
    responses={
        202: Content(
            None,
            "The leader has proposed to skip the failing log entry; `GET /v1/cluster`"
            " lists the replicas that have not resumed yet",
        )
    },
    problems=(ProblemType.CHANGE_REJECTED, ProblemType.NOT_FOUND),
)
async def skip_entry(request: web.Request, query: SkipQuery) -> web.Response:
    """Skip a log entry that cannot be applied.

    Skips the entry at which all replicas of a group are stopped, and discards its writes. Send the
    request to the group's leader. If the group is not stopped, the request returns 409.
    """
    group = request.match_info["group"]
    if not (group.isdecimal() and len(group) < 10):
        raise ProblemError(
            ProblemType.NOT_FOUND, f"Group {request.match_info['group'][:10]} does not exist."
        )
    try:
        server_of(request).service.replica_manager.skip_entry(
            int(group),
            query.index,
            keep_partial=query.keep_partial,
            force=query.force,
        )
    except ValueError as error:
        raise ProblemError(ProblemType.CHANGE_REJECTED, str(error)) from None
    return web.Response(status=202)


@endpoint("getHealth", "GET /healthz", acl_command=None, responses={200: Content("text/plain")})
async def health(request: web.Request, query: Query) -> web.Response:
    """Check liveness.

    Returns 200 as long as the process is running. Requires no authentication.

    The `Raftcache-Cluster-Digest` header is the hexadecimal SHA-256 digest of the cluster ID. With
    it, a client can recognize a member before it sends credentials. `Raftcache-Time` is the
    cluster time in microseconds, for `Idempotency-Time`.
    """
    server = server_of(request)
    digest = hashlib.sha256(server.service.reporter.cluster_id().encode()).hexdigest()
    headers = {
        "Raftcache-Cluster-Digest": digest,
        "Raftcache-Time": str(int(server.service.wall() * 1e6)),
    }
    return web.Response(headers=_TEXT | headers, body=b"ok\n")


@endpoint(
    "getReadiness",
    "GET /readyz",
    acl_command=None,
    responses={200: Content("text/plain")},
    problems=(ProblemType.NOT_READY,),
)
async def ready(request: web.Request, query: ReadyQuery) -> web.Response:
    """Check readiness.

    Returns 200 if the node is ready to serve traffic, and 503 otherwise. Requires no
    authentication.
    """
    server = server_of(request)
    reporter = server.service.reporter
    reason = "The node is shutting down." if server.draining else reporter.check_readiness()
    stoppable: tuple[str, ...] = ()
    if reason is None and query.replicated:
        reason, stoppable = server.service.problems.stop_verdict()
    if query.fast and server.service.balancer.preferred.is_avoided(server.service.name):
        reason = reason or "the node is much slower than its peers"
    if query.compared:
        reason = reporter.upgrade_blocked_reason() or reason
    if reason is not None:
        headers = {"Retry-After": "1"}
        raise ProblemError(ProblemType.NOT_READY, reason, headers=headers, stoppable=stoppable)
    return web.Response(headers=_TEXT, body=b"ready\n")


@endpoint(
    "getMetrics",
    "GET /metrics",
    acl_command="metrics",
    responses={200: Content("text/plain")},
    shares_body=True,
)
async def metrics(request: web.Request, query: AnyQuery) -> web.Response:
    """Get Prometheus metrics.

    The response is cached for 1 second. Query parameters are ignored.
    """
    body, content_type = server_of(request).metrics_page()
    return web.Response(headers={"Content-Type": content_type}, body=body)


@endpoint(
    "getOpenApi",
    "GET /openapi.json",
    acl_command="command|docs",
    responses={200: Content(dict, headers=CACHE_CONTROL)},
)
async def openapi(request: web.Request, query: Query) -> web.Response:
    """Get the OpenAPI document.

    The limits in the document reflect this node's configuration.
    """
    server = server_of(request)
    leader = server.service.overviews.overview().groups[0].leader or EXAMPLE_NODE
    return json_response(
        msgspec.Raw(encode_document(server.limits, server.context.access.has_logins, leader))
    )


@endpoint("getDashboard", "GET /ui", acl_command="info", responses={200: Content("text/html")})
async def ui(request: web.Request, query: AnyQuery) -> web.Response:
    """Get the web dashboard."""
    return web.Response(headers=_HTML, body=PAGE)
