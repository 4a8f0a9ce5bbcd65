"""Lua scripts and functions.

- ``scripts``: ``EVAL`` and ``SCRIPT``, and the execution of the commands that a script calls.
- ``functions``: ``FUNCTION`` and ``FCALL``.
- ``libraries``: storage of function libraries.
- ``shipping``: forwards scripts to the leader of their keys.
- ``optimistic``: runs scripts in batches on the leader, and commits their changes.
- ``runner``: runs a script from synchronous code in a fiber.
- ``lua`` and ``sandbox.lua``: the interpreter, which runs in a separate, sandboxed process.
- ``lua_libraries``: ``cjson``, ``cmsgpack``, ``struct`` and ``bit``.
"""
