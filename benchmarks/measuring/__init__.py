"""Code shared by the benchmark scripts.

``controls``           etcd and Redis clusters, started through ``jepsen_like.controls``
``servers``            process management for third-party servers
``wire``               load generation against a running system
``wrk``                load generation with wrk and its script ``replay.lua``
``machine``            host description and CPU accounting
``shapes``             values of every type and size, for ``memory.py``
``stats``              aggregation of repeated runs, and table formatting
``report``, ``chart``  report generation for ``compare.py``
"""
