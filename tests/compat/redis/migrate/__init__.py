"""Tests of ``raftcache import`` and ``export`` against real servers."""
