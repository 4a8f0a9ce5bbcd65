"""The memcached protocols, with strong consistency for unmodified clients on any node.

- ``server``: the listener and its connections.
- ``connection``: one client connection; turns commands into batches of operations, and results into
  replies.
- ``permissions``: ACL checks for commands.
- ``fastpath``: the C fast path for common commands.
- ``parser``: parses bytes into commands.
- ``backend``: the interface from commands to the node.
- ``operations``: key operations shared by all command families.
- ``text``: the classic text commands, such as ``get`` and ``set``.
- ``meta``: the meta commands, such as ``mg`` and ``ms``.
- ``binary``: the binary protocol.
- ``statistics``: the output of ``stats``. ``counters``: the command counters that it reports.

Specification: https://github.com/memcached/memcached/blob/master/doc/protocol.txt
"""

from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.server import MemcachedServer

__all__ = ["MemcachedBackend", "MemcachedServer"]
