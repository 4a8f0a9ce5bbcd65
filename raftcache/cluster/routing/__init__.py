"""Delivery of requests to the leader of their group or, for reads, to any of its replicas.

- ``router``: batches operations, finds the leader, retries, and enforces deadlines.
- ``leader_hints``: selects the node to try next, and detects when a group has no leader and is
  unlikely to elect one soon.
- ``read_window``: lets the reads of a remote group share batches.
- ``forwarder``: sends batches to other nodes and returns their results.
- ``client_memory``: counts results in flight toward ``max_memory_clients``, and delays large reads.
- ``large_writes``: delays large writes until all their replicas have memory for them.
- ``revocation``: cancels the requests whose authorization has ended.
- ``rejections``: counts the writes that are rejected for lack of memory, and names their group.
"""
