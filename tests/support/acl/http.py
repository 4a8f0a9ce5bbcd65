"""HTTP client for the simulated cluster of the ACL tests."""

import json
from typing import Any

from tests.support.acl.code_paths import request
from tests.support.acl.world import World, WorldConnection


def status(response: bytes) -> int:
    return int(response.split()[1])


def body(response: bytes) -> Any:
    return json.loads(response.partition(b"\r\n\r\n")[2])


def http_request(env: World, line: str, *fields: str, data: str = "", node: str = "n1") -> bytes:
    """Send a request on a new connection and return the raw response."""
    method, target = line.split()
    return WorldConnection(env, "http", node).exchange(request(method, target, data, *fields))
