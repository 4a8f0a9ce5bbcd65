"""The aiohttp application, with a route for each endpoint declaration."""

from collections.abc import Iterable

from aiohttp import web

from raftcache.server.http.api import (
    admin,  # noqa: F401
    backups,  # noqa: F401
    batch,  # noqa: F401
    discovery,  # noqa: F401
    keys,  # noqa: F401
    keyspace,  # noqa: F401
    leases,  # noqa: F401
    multi_get,  # noqa: F401
    usage,  # noqa: F401
    watch,  # noqa: F401
)
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.middlewares import MIDDLEWARES, ROUTES
from raftcache.server.http.transport.protocol import on_response_prepare


def create_application(endpoints: Iterable[Endpoint] = ENDPOINTS) -> web.Application:
    """Build the application. It is stateless, so the nodes of one process can share it."""
    application = web.Application(middlewares=MIDDLEWARES)
    application.on_response_prepare.append(on_response_prepare)
    routes = application[ROUTES] = {}
    for each in endpoints:
        # A parameter may be empty or contain slashes.
        resource = application.router.add_resource(each.path.replace("}", ":.*}"))
        for method in ("GET", "HEAD") if each.method == "GET" else (each.method,):
            routes[resource.add_route(method, each.handle)] = each
    return application
