"""Persistence and crash recovery of a node's data.

Raft requires that the term, vote and log are "updated on stable storage before responding to RPCs"
(Raft figure 2). All groups on a node share one write-ahead log (WAL), and thus its fdatasync calls.

Write path, in order:

- ``group_log``: the log of one Raft group, in memory and on disk.
- ``wal``: the WAL, which writes the new entries of all groups as one block with one fdatasync.
- ``format``: the on-disk format.
- ``segments``: WAL segment files, which are preallocated and recycled.
- ``paging``: the locations of log entries that are only on disk until they are needed.
- ``snapshot_files``: a group's snapshots, each of which replaces a prefix of the log.
- ``state_file``: whether a group's log contains everything that the replica has acknowledged.
- ``removed_log``: deletion of the log and snapshots of a replica that has moved to another node.

Startup:

- ``data_directory``: the data directory, including ownership checks and locking.
- ``member_file``: persistent membership state.
- ``replay``: WAL replay, which fails if the WAL is corrupt.
- ``stored_logs``: reads the snapshots and logs without changing a file.
"""
