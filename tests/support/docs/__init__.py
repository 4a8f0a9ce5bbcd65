"""Helpers that read documentation pages and run their examples."""
