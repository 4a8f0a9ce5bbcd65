"""Software that people have, run unmodified on a cluster: the table of docs/works-with.md.

Each file in ``python``, ``node``, ``debian`` and ``failover`` is one use of a library, as its own
documentation shows it, on the ports of ``make demo``. The first line says what it is for the table.

- ``uses``: finds these files. ``tests.support.clients`` installs their dependencies and runs them.
- ``page``: the table.

``python -m tests.works_with`` runs all of them; CONTRIBUTING.md says more.
"""
