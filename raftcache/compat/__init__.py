"""Redis and memcached compatibility. The core never imports this package."""

import raftcache.cache  # noqa: F401
