"""Transactions on keys of several groups.

- ``sequencer``: schedules the transactions of all nodes, and merges them into epochs.
- ``epochs``: commits several transactions as one.
- ``evaluation``: evaluates and commits operations whose effects depend on several groups.
- ``overlay``: the view of all groups on which those operations are evaluated.
- ``coordinator``: two-phase commit, and recovery after a coordinator fails.
- ``slices``: splits a transaction into the parts that each group executes.
"""
