"""Evaluation of commands and scripts at the leader, which logs their effects."""
