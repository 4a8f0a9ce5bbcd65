"""Log compaction (Raft, section 7).

- ``log_trimming``: retention of log entries.
- ``log_reader``: reads the entries that are only on disk.
- ``snapshot_transfer``: InstallSnapshot, for followers that need compacted entries.
"""
