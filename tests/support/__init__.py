"""Shared test code. Tests import from this package, never from a test module or a ``conftest.py``.

Subpackages group the helpers by subject. ``make lint`` enforces the import rule.
"""
