"""Sharding, routing and cluster management.

Layers, each of which may import only those listed after it:

- ``prefix_deletion``: deletes all keys that start with a prefix.
- ``service``: ``Service``, the interface for the front ends. ``raftcache.node`` implements it.
- ``overview``, ``status``, ``memory_pressure``: statistics, readiness and ``GET /v1/cluster``.
  ``problems``: the list behind every health check. ``warnings``: problems with credentials.
- ``backup``: point-in-time snapshots of all groups. ``watch``: resumable streams of key changes.
  ``usage``: keys and traffic by prefix.
- ``txn``, ``metadata``: features that span groups or nodes.
- ``routing``: delivers requests to replicas.
- ``control``: membership and rebalancing.
- ``replica``: the replicas on this node.
- ``packing``: carries very large operations in chunks.
- ``topology``: the nodes, replicas and leaders of each group. ``batches``: requests and batches.
  ``dispatch``: delivers messages and events to components. ``status_schema``: response bodies.
- ``messages``: messages between nodes, other than Raft's. ``slots``: the group of a key.
  ``placement``: replica placement at bootstrap. ``hint_file``: local copies of cluster metadata.
  ``request_context``: the deadline, caller and cancellation of a request.
  ``prefixes``: an index that finds all stored prefixes of a name.
"""
