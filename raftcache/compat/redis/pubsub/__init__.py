"""Publish/subscribe and change notifications.

- ``channels``: delivers published messages to all nodes.
- ``subscriptions``: the subscribers on this node.
- ``changefeed``: the changes of all groups, for client-side caching and keyspace notifications.
"""
