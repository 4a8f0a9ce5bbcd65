"""Simulated client workloads.

- ``target``: the cluster as clients see it, and the host on which they run.
- ``clients``, ``load``: the general workload clients of ``jepsen_like.clients``, their request rate
  and their history.
- ``pubsub``: Pub/Sub subscribers and client-side caching.
- ``watch``: watch streams and blocking reads.
- ``near``: near caches, whose holders drift, pause, fork and fail to acknowledge.
- ``self_checking``: clients that verify ``SCAN`` and TTLs on their own keys.
- ``backups``: verifies that a backup taken under load is a point-in-time snapshot.
- ``queues``: lists used as queues, with blocking consumers.
- ``users``: ACL users whose permissions are granted and revoked.
"""
