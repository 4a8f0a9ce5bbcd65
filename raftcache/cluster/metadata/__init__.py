"""Cluster-wide state that every node keeps a copy of.

- ``users``: the ACL users.
- ``clock``: the cluster's Unix time.
"""
