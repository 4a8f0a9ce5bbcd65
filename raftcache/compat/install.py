"""Attachment of Redis and memcached to a node."""

from raftcache.compat.memcached import MemcachedServer
from raftcache.compat.redis.components import RedisComponents
from raftcache.compat.redis.server import http_commands  # noqa: F401  (declares /v1/commands)
from raftcache.compat.redis.server.server import RespServer
from raftcache.node import Node
from raftcache.server.frontends import FrontEnds


def install(node: Node, front_ends: FrontEnds) -> RedisComponents:
    """Add the Redis components and the RESP and memcached servers. Call before ``Node.open``.

    A node needs them even without such listeners, because as a leader it evaluates the commands
    that other nodes forward.
    """
    context = front_ends.context
    settings = node.settings
    metrics = node.metrics
    redis = RedisComponents(node)
    context.servers["resp"] = RespServer(
        context, redis, metrics.resp, settings.readonly_staleness, settings.resp_timeout
    )
    context.servers["memcached"] = MemcachedServer(context, metrics.front_end("memcached"))
    return redis
