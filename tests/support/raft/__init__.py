"""Helpers for tests of Raft groups and peer connections."""
