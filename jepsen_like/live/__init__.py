"""Fault-injection tests against clusters of real processes.

The clients come from ``jepsen_like.clients``.

- ``systems``: the systems under test, their networks, and host-level faults.
- ``verdict``: history checking, resource usage, results and reports.
- ``system``: the interfaces that a system under test implements.
- ``nemeses``: the fault injectors (nemeses) for each type of fault, and seeded fault schedules.
- ``membership``: nemeses for membership changes and rolling upgrades.
- ``fault_context``: the state of active faults, and limits that keep the system recoverable.
- ``program``: runs a user-supplied command while faults are injected.
- ``filler``: writes large values, for faults that require full memory or disks.
- ``features``: runs the feature workloads of ``jepsen_like.workloads`` in rounds.
- ``injector``: executes a fault schedule.
- ``run``: one test run, from startup to the verdict.
- ``command``: ``python -m jepsen_like run``.
- ``failover_command``: ``python -m jepsen_like failover``.
- ``lasting_command``: ``python -m jepsen_like lasting``.
- ``large``: ``python -m jepsen_like large``.
- ``check_command``: ``python -m jepsen_like check DIR``.

``jepsen_like.simulation`` is the counterpart that uses simulated time. Both write the same history
format and use the same checkers.
"""
