"""Mutants: plausible mistakes, each planted in a copy of raftcache, that the simulator has to
convict. What survives shows what it does not look at.

Guards (``jepsen_like.guards``) are protections that somebody has thought of. These are the other
mistakes: those that a good engineer makes and a reviewer misses, and old bugs of this project.

- ``patches/NAME.patch``: one mistake each.
- ``mutant``: reads a patch and plants it.
- ``trial``: runs the simulator with a mutant, and with its default settings.
- ``command``: ``python -m jepsen_like mutants``.
"""
