"""A model of one Raft group, checked with Spin (see docs/development/simulator.md).

- ``replica.pml``: the model and its conditions.
- ``catalog``: the scenarios, and the one in which each condition is necessary.
- ``spin``: runs one search.
- ``command``: the ``spec`` command.

``make spec SPEC_FLAGS="rollback RESTART_LOGS"`` selects scenarios or conditions, and prints the
counterexample of a condition.

A *condition* is a safety rule that the model can remove. The model lists each one with the function
that implements it. The check removes one at a time and requires a counterexample, which shows that
the bounds are wide enough to test the rule. To add a condition, define it in the model and assign
it a scenario in ``jepsen_like/spec/catalog.py``.

``RECOVERY_VOTES`` and ``RECONNECT_FORGETS`` have no known counterexample. Keep them in the code,
which may need them for what the model omits. Conversely, the model allows some steps that the code
does not take: the counterexample for ``READ_VOTERS_ONLY`` sends a check to a node that is not a
voter.

A test checks that the model's functions exist, but not that they follow it. Spin stores states as
hashes, so there is a small chance that it skips one. The model omits:

- **Time and liveness:** leases, clocks, pre-votes, CheckQuorum, recovery timeouts and the
  expiration of ``restart_wait``.
- **Delayed requests:** only replies are delayed. There are no round IDs, and a rejection carries no
  term.
- **Syncs:** a write is durable at once, so a leader always counts itself. A committed entry is
  applied at once. No disk is full, so no replica drops entries before an election.
- **Further faults:** one node fails, once, and no other node restarts. An outdated disk has a
  prefix of the current log, the term of its last entry, and no vote.
- **Detected rollbacks:** a recovery always starts with an empty log.
- **Some configurations:** those with one voter, those that only reorder the voters, and those that
  a replica learns outside its log. The cluster's members are fixed, and the initial learners have
  already recovered.
- **Other mechanisms:** follower reads, leadership transfer, quiescence, snapshots, bootstrap,
  forced recovery and splits.
"""
