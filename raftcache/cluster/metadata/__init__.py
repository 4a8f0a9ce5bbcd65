"""Cluster-wide state that every node keeps a copy of.

- ``users``: the ACL users.
- ``script_cache``: the Lua scripts.
- ``clock``: the cluster's Unix time.
- ``sentinel_names``: the service names that Redis Sentinel clients use.
"""
