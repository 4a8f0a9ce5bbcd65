"""Runs with production settings, a full cache, and one fault that never heals.

- ``faults``: the faults, and the events during them.
- ``probes``: every kind of request that must succeed during the fault.
- ``run``: the cluster, its load, and the verdict.
"""
