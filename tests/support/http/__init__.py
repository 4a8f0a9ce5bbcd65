"""Helpers for tests of the HTTP API."""
