"""Deterministic simulation of whole clusters in a single process.

The code under test is the production code. Only ``raftcache.runtime.effects.Runtime`` and the disk
system calls are replaced. A seed reproduces its run exactly: the simulation is single-threaded,
takes every random choice from a seeded generator, and never iterates over an unordered collection
or reads the real clock.

- ``env``: simulated time, processes, network and disks.
- ``cluster``: raftcache nodes running in the simulated environment.
- ``workloads``: simulated clients.
- ``focus``: the features that a run can concentrate on, with their clients, faults and limits.
- ``soak``: recorded ranges of seeds, and their summary.
- ``commands``: generators of every command, and the testers that send them.
- ``faults``: fault injection.
- ``invariants``: checkers that inspect the internal state of the nodes.
- ``options``: run options, randomized by the seed (swarm testing).
- ``run``: a single run, from node startup to the verdict.
- ``cleanup``: freeing of a finished run.
- ``disasters``: runs that lose more data than the cluster tolerates, with weaker invariants.
- ``lasting``: runs with production settings, a full cache, and one fault that never heals.
- ``knobs``: size limits, in Python and in C, that some runs reduce.
- ``short_logs``: a tiny limit on the Raft logs, which some runs impose.
- ``marks``: buggify points (rare code paths that the simulator takes at random) and coverage marks
  (named probes placed with ``mark()``).
- ``coverage``: counters that show whether faults had an effect.
- ``campaign``: execution of many seeds, each in its own process.
- ``shrink``: minimization of failing runs.
- ``same_trace``: comparison with the events of another commit, which ``tracer`` prints.
- ``command``: ``python -m jepsen_like sim``.
"""
