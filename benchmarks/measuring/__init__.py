"""Code that the benchmark scripts share.

``controls``           etcd and Redis, started by ``jepsen_like.controls``
``servers``            programs of other stores, started and stopped
``wire``               peers that are measured over sockets
``machine``            the machine, and the CPU time that other work takes
``figures``            medians of repeated runs, and tables
``report``, ``chart``  the reports of ``compare.py``
"""
