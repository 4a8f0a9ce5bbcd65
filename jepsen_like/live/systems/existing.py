"""A raftcache cluster that is already running, for ``run --url``.

The clients use only the given HTTP addresses, since the nodes' own may be unreachable. They add a
unique prefix to every key. Credentials come from the environment, as for the ``raftcache`` command.
"""

import asyncio
import itertools
import json
import os
import secrets
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from jepsen_like.clients.connection import TlsAddress
from jepsen_like.clients.http_client import HttpClient, UnexpectedResultError, VersionCache
from jepsen_like.clients.http_connection import HttpConnection, Response
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected
from jepsen_like.live.system import FaultKind, StartError
from jepsen_like.live.systems.processes import ProcessSystem
from jepsen_like.live.systems.proxy import ProxyNetwork
from raftcache.cache.keyspace.protection import BUILT_IN_PREFIXES
from raftcache.config.types import LOCK_PREFIX
from raftcache.tools import http_client
from raftcache.tools.errors import CommandError

ACL_RULES: Final = "+get +set +del +incrby +multi +exec +scan"
REJECTIONS: Final = {
    401: "not authenticated",
    403: "forbidden",
    429: "throttled",
    507: "out of memory",
}
"""Statuses that an operator or other clients can cause."""
CLEANUP_TIMEOUT_S: Final = 30.0
CLEANUP_BATCH: Final = 100
CLEANUP_ATTEMPT_S: Final = 3.0
CLEANUP_PAUSE_S: Final = 0.2
LATE_WRITES_S: Final = 2.0
"""Time that writes with an unknown outcome get to take effect before the last deletion."""


class ExistingCluster(ProcessSystem):
    """A system without processes or faults, whose ``nodes`` are URLs.

    The constructor raises ``StartError`` unless every URL accepts the clients' requests.
    """

    name = "existing cluster"
    protocols: tuple[str, ...] = ("http",)
    faults: frozenset[FaultKind] = frozenset()
    guarantees_liveness = False  # the operator's faults may outlast the run

    def __init__(self, urls: Sequence[str], prefix: str) -> None:
        super().__init__(0, ProxyNetwork())
        self.nodes = tuple(urls)
        self.replicas = ()
        self.prefix = f"{prefix}jepsen:{secrets.token_hex(6)}:"
        self._addresses = {url: _address(url) for url in urls}
        for url in urls:
            self._probe(url, f"~{prefix}jepsen:* {ACL_RULES}")
        self.protected = self._is_protected()
        """Whether the keys are known to be safe from eviction."""
        self.operations = frozenset({"get", "set", "cas", "del"})
        if self.protected:  # the checker allows for the eviction of registers only
            self.operations |= {"incr", "txn", "batch"}
        self.used_keys: set[str] = set()
        """The keys of all requests so far, without the prefix."""
        self.has_unknown_outcomes = False
        self.cleaned_up = False
        self._versions = VersionCache()

    def _probe(self, url: str, rules: str) -> None:
        """Use every permission that the clients need, in a transaction that leaves no key."""
        steps = ({"op": "set", "value": "0"}, {"op": "incr"}, {"op": "get"}, {"op": "delete"})
        operations = [step | {"key": f"{self.prefix}probe"} for step in steps]
        body = json.dumps({"atomic": True, "operations": operations}).encode()
        headers = {"Content-Type": "application/json"}
        try:
            response = http_client.request_node(url, "POST", "/v1/batch", body, headers)
        except CommandError as error:
            raise StartError(str(error)) from None
        if response.status == 403:
            raise StartError(f"{url}: {response.detail}\nGrant {rules}, or change --prefix.")
        if response.status != 200:
            raise StartError(f"{url}: {response.detail}")
        try:
            worst = max(response.json["results"], key=lambda result: result["code"])
        except ValueError, LookupError, TypeError:
            raise StartError(f"{url}: the response is not from raftcache's HTTP API") from None
        if worst["code"] >= 400:
            raise StartError(f"{url}: cannot write a key: {worst.get('detail') or worst['status']}")

    def _is_protected(self) -> bool:
        if self.prefix.startswith(LOCK_PREFIX):
            return True
        try:
            _, status = http_client.fetch_cluster_status(self.nodes)
        except CommandError:
            return False
        safe_scopes = {"noeviction", "volatile"}  # the clients set no TTL
        if self.prefix.encode().startswith(BUILT_IN_PREFIXES):
            safe_scopes.add("cache")
        scopes = {group["policy"].partition("-")[0] for group in status["groups"]}
        return bool(scopes) and scopes <= safe_scopes

    async def start(self, directory: Path) -> None:
        await asyncio.to_thread(directory.rmdir)  # there are no node files

    def running(self, node: str) -> bool:
        return node in self.nodes

    async def ready(self, node: str) -> bool:
        return node in self.nodes

    def addresses(self) -> Mapping[str, str]:
        return {"RAFTCACHE_URLS": ",".join(self.nodes)}

    def connect(self, node: str, protocol: str) -> Client:
        del protocol
        return _PrefixedClient(self, HttpClient(self._addresses[node], self._versions, _Connection))

    async def stop(self) -> None:
        """Delete all keys again, because a late write can follow a key's final deletion."""
        if self.has_unknown_outcomes:
            await asyncio.sleep(LATE_WRITES_S)
        loop = asyncio.get_running_loop()
        urls = itertools.cycle(self.nodes)
        deadline = loop.time() + CLEANUP_TIMEOUT_S
        url = next(urls)
        remaining = sorted(self.used_keys)
        while remaining and loop.time() < deadline:
            failed = await self._delete(url, remaining[:CLEANUP_BATCH])
            remaining = remaining[CLEANUP_BATCH:] + failed
            if failed:
                url = next(urls)
                await asyncio.sleep(CLEANUP_PAUSE_S)
        self.cleaned_up = not remaining

    async def _delete(self, url: str, keys: list[str]) -> list[str]:
        """Delete ``keys``, and return those that may still exist."""
        client = self.connect(url, "http")
        parts = tuple(("del", key, ()) for key in keys)
        try:
            results = await client.invoke("batch", "", parts, CLEANUP_ATTEMPT_S)
        except Rejected, OutcomeUnknown, ValueError:
            return keys
        finally:
            await client.close()
        return [key for key, x in zip(keys, results, strict=True) if isinstance(x, Exception)]

    def describe_cleanup(self) -> str:
        words = ["raftcache", "del", "--prefix", self.prefix, "--url", self.nodes[0]]
        for flag, (variable, _) in http_client.CONNECTION_OPTIONS.items():
            if value := os.environ.get(f"RAFTCACHE_{variable}"):
                words += [f"--{flag}", value]
        command = shlex.join(words)
        if not self.cleaned_up:
            return f"FAILED, so keys may remain; once the cluster is available, run: {command}"
        text = f"removed all {len(self.used_keys)} keys"
        if self.has_unknown_outcomes:
            text += f"; if a node is still paused or isolated, run this once it is back: {command}"
        return text


def _address(url: str) -> tuple[str, int]:
    parts = urlsplit(url)
    if parts.hostname is None:
        raise StartError(f"--url {url}: expected an http:// or https:// URL")
    context = http_client.ssl_context() if parts.scheme == "https" else None
    return TlsAddress.of((parts.hostname, parts.port or (443 if context else 80)), context)


class _Connection(HttpConnection):
    """Adds credentials, and classifies the errors that the harness's own clusters never return."""

    def __init__(self, address: tuple[str, int]) -> None:
        super().__init__(address)
        lines = (f"{name}: {value}\r\n" for name, value in http_client.auth_headers().items())
        self._credentials = "".join(lines).encode()

    async def request(
        self, method: str, target: str, body: bytes, timeout_s: float, headers: bytes = b""
    ) -> Response:
        headers += self._credentials
        try:
            response = await super().request(method, target, body, timeout_s, headers)
        except ValueError as error:  # a proxy's error page may use HTTP/1.0 framing
            raise OutcomeUnknown(str(error)) from None
        from_node = b"problem+json" in response.headers.get(b"content-type", b"")
        if response.status >= 300 and not from_node:
            raise OutcomeUnknown(f"status {response.status} from a proxy")
        if response.status in REJECTIONS:
            raise Rejected(f"status {response.status}, {REJECTIONS[response.status]}")
        return response


class _PrefixedClient:
    """Confines a client to the keys with the cluster's prefix, and records the keys it uses."""

    def __init__(self, cluster: ExistingCluster, client: Client) -> None:
        self._cluster = cluster
        self._client = client

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        if op in ("txn", "batch"):
            args = tuple((name, self._use(part_key), *rest) for name, part_key, *rest in args)
        else:
            key = self._use(key)
        try:
            result = await self._client.invoke(op, key, args, timeout_s)
        except (OutcomeUnknown, ValueError) as error:
            self._cluster.has_unknown_outcomes = True
            if isinstance(error, UnexpectedResultError) and error.status in REJECTIONS:
                raise OutcomeUnknown(f"part of a batch was {REJECTIONS[error.status]}") from None
            raise
        if op == "batch" and any(isinstance(part, OutcomeUnknown) for part in result):
            self._cluster.has_unknown_outcomes = True
        return result

    def _use(self, key: str) -> str:
        self._cluster.used_keys.add(key)
        return self._cluster.prefix + key

    async def close(self) -> None:
        await self._client.close()
