"""Compatibility with the recordings of each cluster version (docs/development/formats.md).

- ``recordings``: their location, and the advice after a failure.
- ``logs``: the recording and replay of logs. ``fuzzed`` and ``limits`` generate them.
- ``definitions``: encoded types, constants, and functions on which nodes must agree.
- ``replies``: Redis commands and scripts that need a whole node.
- ``directory``: the data directory of a real node.
"""
