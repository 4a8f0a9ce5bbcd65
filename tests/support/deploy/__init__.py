"""Helpers for tests with Docker, Kubernetes and systemd."""
