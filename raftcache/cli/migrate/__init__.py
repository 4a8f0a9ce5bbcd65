"""The ``import`` and ``export`` commands (docs/operate/migration.md).

- ``command``: command-line options.
- ``session``: runs ``compat.redis.migrate``, handles signals, reports progress, and sets the exit
  status.
"""
