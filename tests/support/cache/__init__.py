"""Helpers for tests of the state machine."""
