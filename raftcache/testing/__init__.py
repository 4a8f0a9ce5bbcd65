"""Real clusters for other people's tests (docs/testing.md).

- ``plugin``: the fixture ``raftcache_cluster``, which pytest finds by itself.
- ``cluster``: ``Cluster``, the nodes behind that fixture and their faults.
- ``local_cluster``: starts node processes on this machine, also for ``raftcache demo``.
- ``ports``: finds free ports.
- ``relay``: the network between the nodes, and the load balancer in front.
- ``containers``: a node in a container, for Testcontainers.

Nothing is imported here: pytest loads ``plugin`` at each start, wherever raftcache is installed.
"""
