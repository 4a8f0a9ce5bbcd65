"""HTTP connections, which pass each request to the C fast path or to aiohttp.

- ``connection``: one client connection. ``fastpath``: the requests that C handles.
- ``protocol``: passes one request at a time to aiohttp. ``framing``: rejects ambiguous requests.
- ``memory_account``: the memory of requests and responses.
"""
