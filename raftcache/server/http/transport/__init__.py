"""HTTP connections, which pass each request to the C fast path or to aiohttp.

- ``connection``: one client connection. ``fastpath``: the requests that C carries.
- ``routes``: C's tables of paths and parameters. ``planned_task``: the steps that C cannot carry.
- ``protocol``: passes one request at a time to aiohttp. ``framing``: rejects ambiguous requests.
- ``memory_account``: the memory of requests and responses.
"""
