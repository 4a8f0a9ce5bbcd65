"""Transactions on keys of several groups.

- ``sequencer``: schedules the transactions of all nodes, and merges them into epochs.
- ``epochs``: commits several transactions as one.
- ``evaluator``: the interface for operations whose effects depend on several groups.
- ``coordinator``: two-phase commit, and recovery after a coordinator fails.
- ``resolver``: determines the results that another node's sequencer did not return.
- ``rerouting``: continues a pipeline that turns out to need several groups.
- ``manifests``: the data that a commit logs for the resolver.
- ``slices``: splits a transaction into the parts that each group executes.
"""
