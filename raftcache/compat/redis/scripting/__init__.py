"""Lua scripts.

- ``scripts``: ``EVAL`` and ``SCRIPT`` on the client's node.
- ``script_cache``: the scripts that every node keeps a copy of.
- ``declared_keys``: finds the scripts that can use only the keys that they declare.
- ``executor``: runs a script on the leader, and the commands that the script calls.
- ``keyspace``: commands such as ``KEYS`` in scripts and transactions.
- ``outcomes``: Pub/Sub messages and ACL denials, which return to the client's node.
- ``runner``: runs a script in the node's process or in a sandboxed worker process.
- ``lua`` and ``sandbox.lua``: the interpreter, and the main program of a worker.
- ``guards.lua``: limits on Lua's library functions in the node's process.
- ``lua_libraries``: ``cjson``, ``cmsgpack``, ``struct`` and ``bit``.
"""
