"""Fuzz target for unauthenticated clients on every client port of a password-protected node.

No input may read or modify a key, either on a fresh node or after another client has authenticated.
"""

import random

from tests.support.server.node import PASSWORD, READ, TOKEN, VALUE, node


def run(data: bytes) -> None:
    """Use the first byte to select the node and port, and whether the rest is sent as a password.

    The input is sent twice, since a node may treat a repeated request differently, and then once
    more in two chunks.
    """
    if not data or PASSWORD in data or TOKEN in data:
        return
    selector = data[0]
    text = data[1:]
    server = node(selector & 1 != 0)
    port = list(READ)[(selector >> 2) % len(READ)]
    if selector & 2:
        text = READ[port](text)
    split = random.Random(data).randint(0, len(text))
    assert VALUE not in server.exchange(port, text, text, text[:split], text[split:])
    assert server.batches == []
