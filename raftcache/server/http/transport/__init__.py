"""HTTP connections, which pass each request to the C fast path or to aiohttp."""
