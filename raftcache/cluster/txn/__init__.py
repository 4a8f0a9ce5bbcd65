"""Transactions on keys of several groups.

- ``coordinator``: two-phase commit, and recovery after a coordinator fails.
- ``slices``: splits a transaction into the part of each group.
- ``local_keys``: copies and holds keys for scripts that run on this node.
"""
