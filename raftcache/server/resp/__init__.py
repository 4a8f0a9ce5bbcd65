"""The Redis protocol (RESP2 and RESP3).

The commands of a pipeline are submitted together, as one batch for each group.

- ``server``: the listener and its connections.
- ``connection``: turns one client's commands into batches, and results into replies.
- ``parser``, ``replies``: decoding of commands, and encoding of replies and errors.
- ``fastpath``: the commands that the C extension handles.
- ``dispatch``: validates one command and returns its plan.
- ``table``: command declarations. ``plans``: what handlers return. ``session``: client state.
- ``permissions``: the permissions that a command requires.
- ``backend``: the interface of the node for commands.
- ``internal_client``: a client without a socket, for commands that arrive over HTTP.
- ``commands``: the command handlers.
- ``rdb``: the serialization format of ``DUMP``.
- ``scripting``: Lua scripts and functions.
"""

from raftcache.server.resp.server import RespServer

__all__ = ["RespServer"]
