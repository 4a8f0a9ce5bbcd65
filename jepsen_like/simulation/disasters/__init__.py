"""Runs that exceed the documented limits of fault tolerance.

An ordinary run (``jepsen_like.simulation.run``) never destroys more data than the cluster
tolerates, so every history must be linearizable. Disaster runs destroy more, and check the
guarantees that still apply (see "Disaster scenarios" in ``docs/development/simulator.md``).

- ``run``: a single disaster run, and the invariants on node state.
- ``scenarios``: the disaster scenarios.
- ``operator``: a simulated operator that wipes nodes and performs the recovery procedure.
- ``clients``: the workloads, and the invariants on their replies.
- ``watch``: a watch stream, and the check for gaps in it.
"""
