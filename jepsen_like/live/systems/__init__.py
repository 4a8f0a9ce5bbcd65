"""The systems under test, the networks between their nodes, and the faults of their machines.

``registry``                the systems of ``--system``
``processes``               nodes as child processes: the basis of all systems
``raftcache_processes``     raftcache as ``raftcache serve`` processes
``raftcache_containers``    raftcache in docker containers
``proxy``                   a network of TCP proxies on loopback
``namespaces``              a network of Linux network namespaces
``machine_faults``          wrong clocks (with ``wall_clock.c``), slow disks and full disks

The controls are in ``jepsen_like.controls``.
"""
