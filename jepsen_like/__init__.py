"""Fault-injection tests of raftcache's guarantees, with independent history checkers.

- ``checkers``: check operation histories. They import nothing from raftcache, so they cannot share
  a bug with it.
- ``waivers``: the documented exceptions that checkers accept.
- ``clients``: clients, workloads and protocols for simulated and real clusters.
- ``workloads``: feature workloads, such as queues and Pub/Sub, for simulated and real clusters.
- ``faults``: fault schedules and partition topologies.
- ``simulation``: deterministic simulation of whole clusters in one process, in simulated time.
- ``guards``: disables individual safety mechanisms to show that each is necessary.
- ``mutants``: injects bugs into the code to show that the tests detect them.
- ``spec``: a model of one Raft group, checked with Spin.
- ``live``: runs clusters of real processes under real faults.
- ``controls``: third-party systems, known to be correct or incorrect, that validate the harness.
- ``checkouts``: runnable copies of other commits.
- ``report``: charts, timelines and progress output.

See README.md for the commands.
"""
