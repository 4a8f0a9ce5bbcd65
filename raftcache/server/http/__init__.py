"""The HTTP API: ``/v1/keys``, ``/v1/batch``, ``/v1/cluster`` and the operational endpoints.

Guarantees: keys and values are never altered. 503 means that an operation was not applied, and 504
that its outcome is unknown. Conditions are evaluated by the state machine, atomically with the
write. Any input gets a documented response, never a 500.

Modules, in the order of the request path:

- ``server``: the listener. ``transport``: connections and the fast path.
- ``application``: the ``aiohttp.web`` application. ``middlewares``: metrics, errors and auditing.
- ``call``: a request on either path. ``checks``: its admission. ``login``: authentication.
- ``endpoint``: endpoint declarations, which define routes, permissions, query parameters, metric
  labels and the document in ``openapi``.
- ``api``: the endpoints. ``planning``: the form of those that the fast path also serves.
- ``request``, ``query``, ``conditions``: access to the parts of a request.
- ``responses``: response helpers. ``problems``: errors as problem documents.
- ``results``: executes operations, and bounds the memory of the responses.
- ``validation``: error messages for invalid parameters and JSON bodies.
- ``json_limits``: limits on a JSON body before it is decoded.
- ``origins``: protection against cross-site requests and DNS rebinding.
"""

from raftcache.server.http.origins import AllowedHosts
from raftcache.server.http.server import HttpServer

__all__ = ["AllowedHosts", "HttpServer"]
