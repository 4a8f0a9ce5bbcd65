"""Send HTTP requests to the simulated cluster of the ACL tests."""

from __future__ import annotations

import json
from typing import Any

from tests.support.acl.code_paths import request
from tests.support.acl.world import Visitor, World


def status(reply: bytes) -> int:
    return int(reply.split()[1])


def body(reply: bytes) -> Any:
    return json.loads(reply.partition(b"\r\n\r\n")[2])


def ask(there: World, line: str, *fields: str, data: str = "", node: str = "n1") -> bytes:
    """The reply to a request on a connection of its own."""
    method, target = line.split()
    return Visitor(there, "http", node).ask(request(method, target, data, *fields))
