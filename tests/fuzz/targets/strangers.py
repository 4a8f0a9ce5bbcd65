"""Strangers at every port for clients of a node with a password: whatever they send, no key is read
or changed, neither on a fresh node nor after somebody has said the right password."""

from __future__ import annotations

import random

from tests.support.server.node import PASSWORD, READ, TOKEN, VALUE, node


def run(data: bytes) -> None:
    """The first byte says where the rest is sent, and whether as a password or as it is. It is sent
    twice, since a node may treat a client differently whose like it has seen before, and then in
    two pieces."""
    if not data or PASSWORD in data or TOKEN in data:
        return
    place, text = data[0], data[1:]
    there = node(place & 1 != 0)
    port = list(READ)[(place >> 2) % len(READ)]
    if place & 2:
        text = READ[port](text)
    cut = random.Random(data).randint(0, len(text))
    assert VALUE not in there.answer(port, text, text, text[:cut], text[cut:])
    assert there.batches == []
