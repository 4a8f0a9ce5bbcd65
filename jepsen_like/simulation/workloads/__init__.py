"""Simulated client workloads.

- ``target``: the cluster as clients see it, and the host on which they run.
- ``clients``, ``load``: the general workload clients of ``jepsen_like.clients``, their request rate
  and their history.
- ``writes``: every kind of write to the common keys, which the next four modules, ``watch`` and
  ``backups`` observe.
- ``applications``: the Python client's reads, locks, cached functions, retries and watches.
- ``near``: near caches, whose holders drift, pause, fork and fail to acknowledge.
- ``transfers``: conditional transactions that share epochs.
- ``tags``: nested cached functions whose results are invalidated by tag.
- ``tracking``, ``notifications``: clients that observe the keys of all other clients.
- ``permissions``: a user whose ACL rules keep changing.
- ``backlog``: moves the demand for memory between groups.
- ``backups``, ``pipelines``, ``pubsub``, ``queues``, ``ttl``, ``watch``: the feature workloads of
  ``jepsen_like.workloads``, extended with what only the simulator can observe or inject.
"""
