"""The HTTP port: ``/v1/keys``, ``/v1/batch``, ``/v1/cluster`` and the operator's pages.

What it promises: the bytes of a key or value are never altered; 503 means surely not applied and
504 means unknown; a condition is evaluated by the state machine at the moment of the write;
whatever a client sends, the answer is a documented one and never a 500.

The way of a request:

- ``fastpath``: ``GET`` and ``PUT`` of one key, which the extension in C knows.
- ``connection``: one client; ``parser``: a request from its bytes, by aiohttp's parser.
- ``server``: which endpoint answers; ``login``: who asks.
- ``endpoint``: how endpoints are declared, once for routes, rights, queries, metrics, ``openapi``.
- ``keys``, ``batch`` with ``operations``, ``commands``, ``keyspace``, ``backups``, ``admin``
  with ``dashboard``: they.
- ``request``, ``query``, ``conditions``: what endpoints ask of a request.
- ``replies``, ``problems``: replies, and errors as problem documents.
- ``origins``: keeps out the pages of other web sites.
"""

from raftcache.server.http.origins import Hosts
from raftcache.server.http.server import HttpServer

__all__ = ["Hosts", "HttpServer"]
