"""``raftcache import`` and ``export`` with real servers."""
