"""Sharding, routing and cluster management.

Layers, each of which may import only those listed after it:

- ``status``, ``overview``: readiness, ``GET /v1/cluster``, and statistics of the whole cluster.
  ``prefix_deletion``: deletes all keys that start with a prefix.
- ``memory_pressure``: the fullest group, evictions and rejected writes of the whole cluster.
- ``service``: ``Service``, the interface for the front ends. ``raftcache.node`` implements it.
- ``backup``: point-in-time snapshots of all groups. ``watch``: resumable streams of key changes.
- ``txn``, ``pubsub``, ``blocking``, ``metadata``: features that span groups or nodes.
- ``routing``: delivers requests to leaders. ``control``: membership and rebalancing.
- ``replica``: the replicas on this node.
- ``packing``: carries very large operations in chunks.
- ``topology``: the nodes, replicas and leaders of each group. ``batches``: requests and batches.
- ``messages``: messages between nodes, other than Raft's. ``slots``: the group of a key.
  ``placement``: replica placement at bootstrap. ``hint_file``: local copies of cluster metadata.
"""
