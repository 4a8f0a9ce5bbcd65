"""Helpers to write to, verify and kill the nodes of a cluster of real processes."""

import asyncio
import itertools
import json
import signal
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp

from raftcache.testing.local_cluster import LocalCluster, cluster_status
from tests.support.waiting import wait_until

NODES = 3
READS = 200
"""Number of keys read per batch."""


def busiest_leader(cluster: LocalCluster) -> int:
    """Return the index of the node that leads the most groups."""
    status = cluster_status(cluster.urls[0], cluster.context)
    assert status is not None
    leaders = [group["leader"] for group in status["groups"]]
    return max(range(NODES), key=lambda i: leaders.count(cluster.nodes[i].id))


def kill(cluster: LocalCluster, position: int) -> None:
    """Kill a node with SIGKILL and wait for it to exit."""
    cluster.nodes[position].process.send_signal(signal.SIGKILL)
    cluster.nodes[position].process.wait()


class Writer:
    """A client that writes new keys sequentially and records the acknowledged ones.

    It fails over to the next node on a connection error. A refused connection does not count as an
    error, because nothing was sent.
    """

    def __init__(self, session: aiohttp.ClientSession, urls: list[str], name: str) -> None:
        self._session = session
        self._urls = itertools.cycle(urls)
        self._name = name
        self.acknowledged: dict[str, str] = {}
        self.errors: list[str] = []
        self.finished_at: list[float] = []
        self.stopped = False

    async def run(self) -> None:
        """Write until ``stopped`` is set."""
        url = next(self._urls)
        for i in itertools.count():
            if self.stopped:
                return
            key = f"{self._name}-{i}"
            value = f"value {i} of {self._name}"
            try:
                async with self._session.put(f"{url}/v1/keys/{key}", data=value) as response:
                    await response.read()
                    if response.status == 201:
                        self.acknowledged[key] = value
                        self.finished_at.append(asyncio.get_running_loop().time())
                    else:
                        self.errors.append(f"{response.status} {await response.text()}")
            except aiohttp.ClientConnectorError:
                url = next(self._urls)
            except (aiohttp.ClientError, TimeoutError) as error:
                self.errors.append(repr(error))
                url = next(self._urls)


def missing(url: str, expected: dict[str, str]) -> list[str]:
    """Return the keys for which a linearizable read at ``url`` does not return the ``expected``
    value.
    """
    found: dict[str, str | None] = {}
    for first in range(0, len(expected), READS):
        keys = list(expected)[first : first + READS]
        body = json.dumps([{"op": "get", "key": key} for key in keys]).encode()
        request = Request(f"{url}/v1/batch", body, {"Content-Type": "application/json"})
        results = json.load(urlopen(request, timeout=20))["results"]
        found |= {key: each.get("value") for key, each in zip(keys, results, strict=True)}
    return [key for key, value in expected.items() if found[key] != value]


KEYS = 60


def write(cluster: LocalCluster, name: str, url: str | None = None) -> dict[str, str]:
    """Write ``KEYS`` keys with the prefix ``name``, and return them with their values."""
    written = {f"{name}-{i}": str(i) for i in range(KEYS)}
    for key, value in written.items():
        body = value.encode()
        request = Request(f"{url or cluster.urls[0]}/v1/keys/{key}", body, method="PUT")
        assert urlopen(request, timeout=20).status == 201
    return written


def until_replicated(expected: dict[str, str], url: str) -> None:
    """Wait until the node at ``url`` has all ``expected`` values locally.

    A majority may have acknowledged the writes without it.
    """
    for key, value in expected.items():
        wait_until(
            lambda k=key, v=value: _get_or_none(f"{url}/v1/keys/{k}?consistency=stale") == v, key
        )


def _get_or_none(url: str) -> str | None:
    try:
        return urlopen(url, timeout=20).read().decode()
    except HTTPError:
        return None
