"""memcached's protocols: an unmodified memcached client against any node, consistently.

- ``server``: listens, and knows all connections.
- ``connection``: one client: its commands to batches of operations, and the results to replies.
- ``permissions``: whether its user may do what a command does.
- ``fastpath``: the usual commands on their way in C.
- ``parser``: bytes to commands.
- ``backend``: the node as commands see it.
- ``operations``: what may be done to a key, for all families of commands.
- ``text``: ``get``, ``set`` and the like.
- ``meta``: ``mg``, ``ms`` and the like.
- ``binary``: the same for clients of the binary protocol.
- ``statistics``: what ``stats`` says, of which ``counters`` counts what clients have asked.

The protocol: https://github.com/memcached/memcached/blob/master/doc/protocol.txt
"""

from raftcache.server.memcached.backend import Backend
from raftcache.server.memcached.server import MemcachedServer

__all__ = ["Backend", "MemcachedServer"]
