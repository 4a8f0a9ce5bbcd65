"""Helpers for tests that cover all client protocols."""
