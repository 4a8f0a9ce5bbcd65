"""Integers stored as decimal strings."""

from raftcache.native import core

parse_integer = core.parse_integer
