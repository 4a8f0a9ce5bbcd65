"""Helpers that install and run third-party client libraries."""
