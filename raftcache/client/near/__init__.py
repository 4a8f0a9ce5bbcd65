"""The near cache.

- ``cache``: the copies and their leases, without I/O.
- ``listener``: the thread that receives revocations.
"""
