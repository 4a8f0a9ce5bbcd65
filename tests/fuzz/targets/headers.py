"""``Authorization`` and ``Host`` of HTTP requests: the right ones are let in, and nothing else."""

from __future__ import annotations

import base64
import re

from raftcache.server.acl import Access
from raftcache.server.http.origins import Hosts

PASSWORD = "open:sesame"
RIGHT = (b"default:" + PASSWORD.encode(), b":" + PASSWORD.encode())
PUBLIC = re.compile(rb"([a-z0-9-]+\.)+([a-z][a-z0-9-]*)(:[0-9]+)?")
"""The name of another site in ``Host``, as a browser writes it."""
OURS = ("localhost", "internal", "local")


def run(data: bytes) -> None:
    """See above."""
    access = Access(PASSWORD)
    if (given := access.credentials(data)) and access.remembered(*given):
        scheme, _, token = data.partition(b" ")
        if scheme.lower() == b"bearer":
            assert token in (RIGHT[0], PASSWORD.encode())
        else:
            assert scheme.lower() == b"basic"
            assert base64.b64decode(token) in RIGHT
    public = PUBLIC.fullmatch(data)
    if Hosts(["cache.example.com"]).admits(data) and public is not None:
        name = data.partition(b":")[0]
        assert public[2].decode() in OURS or name == b"cache.example.com"
