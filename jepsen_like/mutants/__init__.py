"""Mutation testing: each mutant breaks a safety rule or repeats a past bug, and a test must fail.

- ``patches/SUBJECT/NAME.patch``: one mutant per file.
- ``mutant``: parses and applies a patch.
- ``in_process``: injection of a mutant into the running interpreter, for ``jepsen_like.guards``.
- ``trial``: runs a mutant's test on a patched copy of the checkout.
- ``command``: ``python -m jepsen_like mutants``.
"""
