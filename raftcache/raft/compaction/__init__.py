"""Log compaction (Raft, section 7).

- ``log_trimming``: retention of in-memory log entries.
- ``snapshot_transfer``: InstallSnapshot, for followers that need compacted entries.
"""
