"""Example of an application that counts visits while faults are injected::

    python -m jepsen_like run --command 'python tests/live/examples/visits.py'

It retries each request on the next node until one responds. ``Idempotency-Key`` lets the cluster
detect retries. Without it, some visits would be counted twice, as ``--no-idempotency-key``
demonstrates.
"""

import os
import sys
import time
import urllib.request
from itertools import cycle

VISITS = 2000
omit_key = "--no-idempotency-key" in sys.argv
nodes = cycle(os.environ["RAFTCACHE_URLS"].split(","))


def send(method: str, path: str, headers: dict[str, str]) -> bytes:
    """Send a request to each node in turn until one responds, and return the body."""
    while True:
        request = urllib.request.Request(next(nodes) + path, method=method, headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=0.5) as response:
                body: bytes = response.read()
                return body
        except OSError:  # connection failure, timeout or error status
            time.sleep(0.05)


for visit in range(VISITS):
    key = {} if omit_key else {"Idempotency-Key": f"visit-{visit}"}
    send("POST", "/v1/keys/visits/incr", key)
    time.sleep(0.005)
count = int(send("GET", "/v1/keys/visits", {}))
print(f"{VISITS} visits, {count} counted")
sys.exit(count != VISITS)
