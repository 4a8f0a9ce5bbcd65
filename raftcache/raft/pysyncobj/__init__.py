"""PySyncObj 0.3.17, the replication engine of every Raft group. No other package imports it.

PySyncObj grants and counts votes, appends to the log, builds and handles AppendEntries, tracks
nextIndex and matchIndex, advances the commit index, and applies committed entries. The rest of
``raft`` supplies timers, flow control, durability and snapshots.

- ``engine``: ``Engine``, a subclass of ``SyncObj`` that corrects the defects of this release.
- ``journal``: PySyncObj's journal interface, implemented on ``Log``.
- ``outbox``: PySyncObj's transport interface, which collects outgoing messages for the caller.

This package uses private names of PySyncObj. ``tests/raft/test_engine.py`` checks those names and
fails if the library's source code changes.
"""
