"""A script that prints the events of one seed, the bytes that were delivered, and the history.

``same_trace`` runs this file against the packages of other commits, so it uses few of their names.
"""

import random
import re
import sys
import zlib
from typing import Final
from unittest.mock import patch

from jepsen_like.simulation.env.connection import Endpoint
from jepsen_like.simulation.options import options_for_seed
from jepsen_like.simulation.run import run

SHOWN_BYTES: Final = 60
_SOURCE_DETAILS: Final = re.compile(r'  File ".*\n(    .*\n)*| at 0x[0-9a-f]+')
"""Frames of tracebacks, and addresses of objects."""


def print_trace(seed: int) -> None:
    receive = Endpoint.receive

    def print_and_receive(endpoint: Endpoint, chunk: bytes | None) -> None:
        if chunk:
            print(f"{'data':>19} crc {zlib.crc32(chunk):08x} {bytes(chunk[:SHOWN_BYTES])!r}")
        receive(endpoint, chunk)

    def print_event(event: str) -> None:
        print(_SOURCE_DETAILS.sub("", event))

    # Server statistics, WebSocket keys and the Date header do not come from the runtime.
    random.seed(seed)
    with (
        patch("os.getpid", lambda: 1),
        patch("os.urandom", random.Random(seed).randbytes),
        patch("time.time", lambda: 0.0),
        patch.object(Endpoint, "receive", print_and_receive),
    ):
        outcome = run(seed, options_for_seed(seed, {}), trace=print_event, check_seconds=0.0)
    for operation in outcome.history:
        print(operation.to_json())


if __name__ == "__main__":
    print_trace(int(sys.argv[1]))
