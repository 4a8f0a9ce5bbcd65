"""Redis and memcached compatibility. The core never imports this package.

The core owns everything that is logged, snapshotted or sent between nodes. This package owns what
interprets a command. ``install`` attaches ``redis`` and ``memcached`` to a node.
"""
