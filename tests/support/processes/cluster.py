"""Write to, verify and kill the nodes of a cluster of real processes."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aiohttp

from raftcache.testing.local_cluster import Cluster, cluster_status
from tests.support.waiting import until

NODES = 3
READS = 200
"""Keys that are read in one batch."""


def leads_most(cluster: Cluster) -> int:
    """Position of the node that leads the most groups."""
    status = cluster_status(cluster.urls[0])
    assert status is not None
    leaders = [group["leader"] for group in status["groups"]]
    return max(range(NODES), key=lambda i: leaders.count(cluster.nodes[i].id))


def kill(cluster: Cluster, position: int) -> None:
    """kill -9."""
    cluster.nodes[position].process.send_signal(signal.SIGKILL)
    cluster.nodes[position].process.wait()


class Writer:
    """Writes ever new keys, one after the other, through whichever node takes them, and remembers
    what was acknowledged. A refused connection is tried at the next node, since nothing was sent on
    it."""

    def __init__(self, session: aiohttp.ClientSession, urls: list[str], name: str) -> None:
        self._session = session
        self._urls = itertools.cycle(urls)
        self._name = name
        self.acknowledged: dict[str, str] = {}
        self.errors: list[str] = []
        self.finished_at: list[float] = []
        self.stopped = False

    async def run(self) -> None:
        """Write until ``stopped``."""
        url = next(self._urls)
        for i in itertools.count():
            if self.stopped:
                return
            key, value = f"{self._name}-{i}", f"value {i} of {self._name}"
            try:
                async with self._session.put(f"{url}/v1/keys/{key}", data=value) as answer:
                    await answer.read()
                    if answer.status == 201:
                        self.acknowledged[key] = value
                        self.finished_at.append(asyncio.get_running_loop().time())
                    else:
                        self.errors.append(f"{answer.status} {await answer.text()}")
            except aiohttp.ClientConnectorError:
                url = next(self._urls)
            except (aiohttp.ClientError, TimeoutError) as error:
                self.errors.append(repr(error))
                url = next(self._urls)


def missing(url: str, expected: dict[str, str]) -> list[str]:
    """The keys of ``expected`` that do not have their value by linearizable reads at ``url``."""
    found: dict[str, str | None] = {}
    for first in range(0, len(expected), READS):
        keys = list(expected)[first : first + READS]
        body = json.dumps([{"op": "get", "key": key} for key in keys]).encode()
        request = Request(f"{url}/v1/batch", body, {"Content-Type": "application/json"})
        results = json.load(urlopen(request, timeout=20))["results"]
        found |= {key: each.get("value") for key, each in zip(keys, results, strict=True)}
    return [key for key, value in expected.items() if found[key] != value]


KEYS = 60


def write(cluster: Cluster, name: str, url: str | None = None) -> dict[str, str]:
    """Keys that are acknowledged."""
    made = {f"{name}-{i}": str(i) for i in range(KEYS)}
    for key, value in made.items():
        body = value.encode()
        request = Request(f"{url or cluster.urls[0]}/v1/keys/{key}", body, method="PUT")
        assert urlopen(request, timeout=20).status == 201
    return made


def until_here(expected: dict[str, str], url: str) -> None:
    """Wait until the node itself has all of them: a majority acknowledges without it."""
    for key, value in expected.items():
        until(lambda k=key, v=value: _own(f"{url}/v1/keys/{k}?consistency=stale") == v, key)


def _own(url: str) -> str | None:
    try:
        return urlopen(url, timeout=20).read().decode()
    except HTTPError:
        return None
