"""Point-in-time backups.

- ``coordinator``: freezes all groups at the same logical time.
- ``snapshots``: the frozen states that a node keeps while a backup reads them.
"""
