"""Differential tests that send random commands to a state machine and to a real Valkey.

- ``family``: how the commands of a family are generated, and where their replies may differ.
- ``families``: one module per family, discovered automatically. ``families/sets.py`` is a good
  template.
- ``picking``: generators and comparators for scans and random members.
- ``comparison``: sends the commands to both servers, and shrinks a failing sequence.
"""
