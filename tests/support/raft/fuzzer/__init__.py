"""A fuzzer for whole Raft groups of 3 to 5 real replicas.

- ``steps``: a ``RaftCluster`` in which nothing happens except by a step.
- ``invariants``: the safety checks, which run after every message, sync and timer.
- ``progress``: the liveness checks, which run after the last step.
- ``scripts``: generation, replay and shrinking of step sequences.
"""
