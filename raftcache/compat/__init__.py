"""Redis and memcached compatibility. The core never imports this package."""
