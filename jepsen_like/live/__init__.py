"""Clusters of real processes under real faults, as users run them.

Two parts, and the run that puts them together; its clients are those of ``jepsen_like.clients``:

``systems``         what is tested: nodes, the networks between them, the faults of their machines
``verdict``         what came of it: the judge, the results, the pictures

``system``          the protocols by which all of these know a system under test
``nemeses``         the families of faults, and the schedules that a seed draws
``members``         the nemeses that change a cluster's members and their releases
``fault_context``   what every fault works with, and the limits that keep a system survivable
``program``         somebody else's program, run while all of this happens
``filler``          large writes, for faults that need full memory or full disks
``injector``        carries out a schedule of faults
``run``             one run from the first start to the verdict
``command``         ``python -m jepsen_like run``
``judge_command``   ``python -m jepsen_like judge``

Virtual time is the matter of ``jepsen_like.simulation``. Both write the same histories, and use the
same checkers.
"""
