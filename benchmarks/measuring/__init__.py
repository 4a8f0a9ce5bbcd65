"""Code shared by the benchmark scripts.

``controls``           etcd and Redis clusters, started through ``jepsen_like.controls``
``servers``            process management for third-party servers
``wire``               load generation against a running system
``wrk``                load generation with wrk and its script ``replay.lua``
``triggered_node``     a node that starts background work on request, for ``large_keyspace.py``
``machine``            host description and CPU accounting
``shapes``             values of every type and size, for ``memory.py``
``stats``              interleaved rounds, their aggregation, and table formatting
``labels``             names of the measured deployments
``prerequisites``      installation of third-party programs
``chart``              bar charts
``report``             the reports of ``compare.py``
``sections``           the measurements of ``publish.py``
``page``               the page and the README section that ``publish.py`` writes
"""
