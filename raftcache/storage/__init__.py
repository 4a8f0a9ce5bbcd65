"""Storage: how a node's data get to disk, and back after a crash.

Raft wants term, vote and log "updated on stable storage before responding to RPCs" (figure 2 of the
paper). All groups of a node share one write-ahead log, so that they also share its fdatasyncs.

A log entry passes these files, in this order:

- ``group_log``: the log of one Raft group, in memory and on disk.
- ``wal``: the write-ahead log: writes the new entries of all groups as one block, with one
  fdatasync.
- ``format``: the bytes in these files.
- ``segments``: the files of the write-ahead log, allocated in advance and reused.
- ``snapshot_files``: the snapshots of a group. Each replaces the log before it.
- ``state_file``: whether the log of a group has all that its replica has acknowledged.
- ``removed_log``: deletes log and snapshots of a group that has moved to other nodes.

At the start of a node:

- ``data_directory``: the directory of a node. Checks that it is this node's, and not in use.
- ``member_file``: what the node remembers of the other members.
- ``replay``: reads the write-ahead log, and refuses to start when it is damaged.
"""
