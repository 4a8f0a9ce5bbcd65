"""``raftcache import`` and ``raftcache export`` (docs/moving.md).

- ``command``: the options.
- ``session``: runs ``tools.migrate``, handles signals, reports progress, and sets the exit status.
"""
