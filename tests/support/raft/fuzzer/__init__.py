"""A fuzzer for whole Raft groups of 3 to 5 real replicas.

- ``steps``: a ``RaftCluster`` in which nothing happens except by a step.
- ``invariants``: the safety checks, which run after every message, sync and timer.
- ``progress``: the liveness checks, which run after the last step.
- ``scripts``: generation, replay and shrinking of step sequences.

The fuzzer omits the transport, the group clock, sole voters, splits and forced recovery.

A failure prints a shrunk call of ``scripts.replay``, which raises the same error with the replicas'
logs. To add a step, add a method to ``SteppedCluster`` and a line to ``WEIGHTS``.
"""
