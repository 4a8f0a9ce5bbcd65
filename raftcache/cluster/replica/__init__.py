"""The replicas on this node.

- ``manager``: creates and deletes replicas.
- ``replica``: proposes batches as log entries, applies them, and serves reads.
- ``evaluation``: evaluates Redis commands and scripts at the leader, which logs their effects.
- ``lock_table``: requests that wait for keys locked by a cross-group transaction.
- ``large_replies``: encodes large replies over several event-loop iterations.
- ``touches``: records which keys were read, for eviction.
- ``scans``: iterations over the keys of a replica.
"""
