"""The large test: routine operations on full nodes of several gigabytes, under writes.

- ``probe``: runs a node, and measures it from the inside.
- ``cluster``: the nodes, and the figures that are collected from them.
- ``load``: the bulk writes.
- ``run``: the steps and their checks.
- ``contained``: the cgroup test, which is built on ``cgroup`` and ``uses``.
- ``command``: ``python -m jepsen_like large``.
"""
