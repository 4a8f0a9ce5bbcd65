"""The replicas on this node.

- ``manager``: creates and deletes replicas.
- ``replica``: proposes batches as log entries, applies them, and serves reads.
- ``reserve``: limits the memory of the logs and of the values that snapshots retain.
- ``evaluation``: evaluates Redis commands and scripts at the leader, which logs their effects.
- ``lock_table``: requests that wait for keys locked by a cross-group transaction.
- ``near_leases``: leases on the copies of keys in clients' near caches, and the writes that wait
  for them. ``near_holders``: the connections of these clients.
- ``large_replies``: encodes large replies over several event-loop iterations.
- ``touches``: records which keys were read, for eviction.
- ``demand``: the group's demand for memory, and the writes that wait for a larger budget.
- ``idle_times``: estimates how long the group's keys have not been used.
- ``scans``: iterations over the keys of a replica.
"""
