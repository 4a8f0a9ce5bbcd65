"""The replicas on this node.

- ``manager``: creates and deletes replicas.
- ``replica``: dispatches batches and applies log entries. ``proposer``: turns writes into log
  entries. ``reader``: serves reads. ``settings_writer``: updates the replicated settings.
  ``interfaces``: what these components share.
- ``unapplied``: the keys that a holder of a read lease cannot read yet.
- ``downtime``: adds the time that the group clock has lost in a restart.
- ``split``: passes half of a group's keys to a new group.
- ``receipts``: the results of forwarded writes, from which a lost reply is recovered.
- ``reserve``: limits the memory of the logs and of the values that snapshots retain.
  ``catch_up``: slows writes down for a follower that receives entries from disk.
- ``container``: stops a node whose data outgrows its container.
- ``evaluator``: the interface for Redis commands and scripts, whose effects the leader logs.
- ``lock_table``: requests that wait for keys locked by a cross-group transaction.
- ``near_leases``: leases on the copies of keys in clients' near caches, and the writes that wait
  for them. ``near_holders``: the connections of these clients. ``near_eviction``: evicts their
  keys. ``backpressure``: the writes that wait for that eviction.
- ``touches``: records which keys were read, for eviction.
- ``demand``: the group's demand for memory, and the writes that wait for a larger budget.
- ``idle_times``: estimates how long the group's keys have not been used.
- ``scans``: iterations over the keys of a replica.
"""
