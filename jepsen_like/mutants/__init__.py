"""Mutation testing of the simulator.

Each mutant is a plausible bug injected into a copy of raftcache. The simulator kills a mutant by
detecting a violation, and a surviving mutant reveals a gap in its coverage.

Known defects are tested by disabling the safety mechanisms that prevent them
(``jepsen_like.guards``). Mutants cover other bugs: those that a good engineer could write and a
reviewer could miss, and past bugs of this project.

- ``patches/NAME.patch``: one mutant per file.
- ``mutant``: parses and applies a patch.
- ``in_process``: injection of a mutant into the running interpreter, for guards.
- ``trial``: runs the simulator, with its default settings, against a mutant.
- ``command``: ``python -m jepsen_like mutants``.
"""
