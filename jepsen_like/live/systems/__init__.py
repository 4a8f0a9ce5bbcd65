"""Systems under test, the networks between their nodes, and host-level faults.

- ``registry``: the systems that ``--system`` can select.
- ``processes``: the base class that runs nodes as child processes.
- ``raftcache_processes``: raftcache as ``raftcache serve`` processes.
- ``raftcache_containers``: raftcache in Docker containers.
- ``existing``: a raftcache cluster that is already running.
- ``proxy``: a network of TCP proxies on loopback.
- ``namespaces``: a network of Linux network namespaces.
- ``usage_probe``: measures the memory, file descriptors and disk space of a node.
- ``machine_faults``: clock skew (using ``wall_clock.c``), slow disks and full disks.

The third-party systems that validate the harness, such as etcd, are in ``jepsen_like.controls``.
"""
