"""Tools for testing the Lua interpreter without a node.

- ``driver``: runs scripts through a ``LuaRunner``, with commands that need no cache.
- ``hostile``: scripts that try to crash or stall the interpreter.
- ``grammar``: a grammar-based generator of such scripts.
- ``stalls``: a program that runs them in its own process, and measures the longest stall.
"""
