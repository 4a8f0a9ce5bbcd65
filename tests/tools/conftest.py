"""Fixtures for the tests of the administration tools."""

from tests.support.cli.fixtures import dead_url, isolated_tmpdir, stub

__all__ = ["dead_url", "isolated_tmpdir", "stub"]
