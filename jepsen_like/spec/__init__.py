"""A model of one Raft group, checked with Spin (see docs/development/specification.md).

- ``replica.pml``: the model and its conditions.
- ``catalog``: the scenarios, and the one in which each condition is necessary.
- ``spin``: runs one search.
- ``command``: the ``spec`` command.
"""
