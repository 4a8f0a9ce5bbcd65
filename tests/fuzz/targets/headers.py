"""Fuzz target for the ``Authorization`` and ``Host`` headers: only valid values are accepted."""

import base64
import re

from raftcache.server.acl import Access, User
from raftcache.server.http.origins import AllowedHosts

PASSWORD = "open:sesame"
VALID_CREDENTIALS = (b"default:" + PASSWORD.encode(), b":" + PASSWORD.encode())
PUBLIC = re.compile(rb"([a-z0-9-]+\.)+([a-z][a-z0-9-]*)(:[0-9]+)?")
"""Pattern for a DNS name in ``Host``, as a browser sends it."""
PRIVATE_SUFFIXES = ("localhost", "internal", "local")


def run(data: bytes) -> None:
    access = Access(PASSWORD)
    credentials = access.credentials(data)
    if credentials and isinstance(access.check_credentials(*credentials), User):
        scheme, _, token = data.partition(b" ")
        if scheme.lower() == b"bearer":
            assert token in (VALID_CREDENTIALS[0], PASSWORD.encode())
        else:
            assert scheme.lower() == b"basic"
            assert base64.b64decode(token) in VALID_CREDENTIALS
    public = PUBLIC.fullmatch(data)
    if AllowedHosts(["cache.example.com"]).allows(data) and public is not None:
        name = data.partition(b":")[0]
        assert public[2].decode() in PRIVATE_SUFFIXES or name == b"cache.example.com"
