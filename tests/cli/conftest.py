"""Fixtures for the command-line tests."""

from tests.support.cli.fixtures import dead_url, isolated_tmpdir, stub

__all__ = ["dead_url", "isolated_tmpdir", "stub"]
