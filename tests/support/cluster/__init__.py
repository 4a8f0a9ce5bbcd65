"""Helpers for tests of a simulated cluster."""
