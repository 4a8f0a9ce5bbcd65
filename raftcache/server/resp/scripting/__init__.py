"""Lua scripts and functions.

- ``scripts``: ``EVAL`` and ``SCRIPT``, and the execution of the commands that a script calls.
- ``functions``: ``FUNCTION`` and ``FCALL``.
- ``libraries``: storage of function libraries.
- ``shipping``: forwards scripts to the leader of their keys.
- ``optimistic``: runs scripts in batches on the leader, and commits their changes.
- ``runner``: runs a script in the node's process or in a sandboxed worker process.
- ``lua`` and ``sandbox.lua``: the interpreter, and the main program of a worker.
- ``guards.lua``: limits on Lua's library functions in the node's process.
- ``lua_libraries``: ``cjson``, ``cmsgpack``, ``struct`` and ``bit``.
"""
