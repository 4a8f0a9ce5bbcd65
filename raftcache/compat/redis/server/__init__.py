"""The Redis protocol (RESP2 and RESP3).

The commands of a pipeline are submitted together, as one batch per group.

- ``server``: the listener and its connections.
- ``connection``: turns a client's commands into batches, and results into replies.
- ``parser``, ``replies``: request parsing, and encoding of replies and errors.
- ``fastpath``: integration with the C fast path.
- ``dispatch``: validates a command and returns its plan (its reply, or the work that produces it).
- ``plans``: the return types of command handlers.
- ``session``: per-client state.
- ``slow_requests``: keeps a client from resending a slow request.
- ``permissions``: the permissions that each command requires.
- ``backend``: the node interface that command handlers use.
- ``http_commands``: ``POST /v1/commands``, which runs them through ``internal_client`` or
  ``direct_commands``. ``json_replies``: its responses.
- ``commands``: the command handlers.
"""
