"""Runs that exceed the documented limits of fault tolerance.

An ordinary run (``jepsen_like.simulation.run``) never destroys more data than the cluster
tolerates, so every history must be linearizable. Disaster runs destroy more, and check the
guarantees that still apply:

- No second cluster forms, and no node serves requests without a cluster ID.
- Log entries with the same index and term are identical, and the replicas converge.
- A version never identifies two values of a key, and every write receives a higher version.
- Only groups that lost a majority lose writes. Cross-group reads are atomic again after the next
  write.
- Reads are linearizable, unless the latest acknowledged write may have been lost.
- A revoked ACL permission stays revoked as long as any node has the newer user table.
- A watch stream reports a ``resync`` after a group has lost writes.
- The documented recovery procedure makes every node ready.

Modules:

- ``run``: a single disaster run, and the invariants on node state.
- ``scenarios``: the disaster scenarios.
- ``operator``: a simulated operator that wipes nodes and performs the recovery procedure.
- ``clients``: the workloads, and the invariants on their replies.
- ``watch``: a watch stream, and the check for gaps in it.
"""
