"""Detection and repair of lost or damaged state, which Raft's failure model excludes.

- ``recovery``: recovery of a replica that has lost its persistent state.
- ``restart_check``: restrictions on a restarted replica, which may have lost state unnoticed.
- ``fail_stop``: stopping and repairing a replica whose state machine has failed.
- ``state_check``: periodic comparison of state digests between replicas.
"""
