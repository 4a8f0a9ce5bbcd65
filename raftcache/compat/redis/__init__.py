"""Everything that interprets a Redis command.

- ``server``: the protocol, and the commands that need a connection or the node.
- ``commands``: the commands on keys. ``scripting``: Lua scripts. ``evaluation`` runs both.
- ``components``: the state of a node, including ``pubsub``, ``blocking`` and ``sentinel_names``.
- ``migrate``: copies data between Redis-compatible servers.
"""
