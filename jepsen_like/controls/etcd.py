"""etcd, the control that must be acquitted: Debian's etcd-server, through its JSON gateway.

Its reads and writes are linearizable by default. It has no request for ``incr`` and for
transactions that compute. These are done as etcd's own library does them (``concurrency.STM``):
read, compute, and write in a transaction on the condition that no key that was read has changed.

``--setting NAME=VALUE`` passes the flag ``--NAME=VALUE`` to every member.
"""

from __future__ import annotations

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.live.system import FaultKind, Network, Options
from jepsen_like.live.systems.namespaces import Namespaces
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem

ASK_TIMEOUT_S: Final = 0.5
PROGRAMS: Final = {"etcd": "etcd-server"}
"""Programs that are needed, and the Debian packages that contain them."""
OPERATIONS: Final = frozenset({"get", "set", "cas", "incr", "del", "txn", "append"})

Values = dict[str, str | None]
"""Key -> value; ``None``: the key is absent."""


class EtcdClient:
    """Implements ``target.Client``."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = HttpConnection(address)

    async def invoke(
        self, op: str, key: str, args: tuple[Any, ...], timeout_s: float, once: str | None = None
    ) -> Any:
        """Implements ``Client.invoke``."""
        del once
        name = _encoded(key)
        match op:
            case "get":
                answer = await self.ask("/v3/kv/range", {"key": name}, timeout_s)
                return _value(answer)
            case "set":
                body = {"key": name, "value": _encoded(args[0]), "prev_kv": True}
                return "prev_kv" not in await self.ask("/v3/kv/put", body, timeout_s)
            case "del":
                answer = await self.ask("/v3/kv/deleterange", {"key": name}, timeout_s)
                return int(answer.get("deleted", 0)) == 1
            case "cas":
                return await self._cas(name, args[0], args[1], timeout_s)
            case "incr":
                (number,) = await self._atomically([["incr", key, args[0]]], timeout_s)
                return number
            case "txn":
                return await self._atomically(args, timeout_s)
        raise ValueError(f"etcd cannot {op}")

    async def _cas(self, name: str, expected: str | None, new: str, timeout_s: float) -> bool:
        condition: dict[str, Any] = {"key": name, "target": "VALUE", "result": "EQUAL"}
        if expected is None:
            condition |= {"target": "CREATE", "create_revision": "0"}
        else:
            condition["value"] = _encoded(expected)
        put = {"request_put": {"key": name, "value": _encoded(new)}}
        body = {"compare": [condition], "success": [put]}
        return bool((await self.ask("/v3/kv/txn", body, timeout_s)).get("succeeded", False))

    async def _atomically(self, micros: Sequence[Any], timeout_s: float) -> list[Any]:
        """Do a transaction with optimistic concurrency. ``Refused`` when the keys have changed at
        every attempt."""
        names = sorted({micro[1] for micro in micros})
        reads = [{"request_range": {"key": _encoded(name)}} for name in names]
        deadline = time.monotonic() + timeout_s
        while (left := deadline - time.monotonic()) > 0:
            try:
                seen = await self.ask("/v3/kv/txn", {"success": reads}, left)
            except Unknown as error:
                raise Refused(f"nothing was written: {error}") from None
            found = [answer["response_range"] for answer in seen["responses"]]
            before: Values = {n: _value(answer) for n, answer in zip(names, found, strict=True)}
            after = dict(before)
            results = [_done(micro, after) for micro in micros]
            conditions = [
                {
                    "key": _encoded(name),
                    "target": "MOD",
                    "result": "EQUAL",
                    "mod_revision": _revision(answer),
                }
                for name, answer in zip(names, found, strict=True)
            ]
            writes = [_write(name, value) for name, value in after.items() if value != before[name]]
            body = {"compare": conditions, "success": writes}
            left = max(0.05, deadline - time.monotonic())
            if (await self.ask("/v3/kv/txn", body, left)).get("succeeded", False):
                return results
        raise Refused("the keys have changed at every attempt")

    async def ask(self, path: str, body: Mapping[str, Any], timeout_s: float) -> dict[str, Any]:
        """Send a request to etcd, and return its answer. Any error of etcd is ``Unknown``, since it
        does not say whether the request was done."""
        return await self._exchange("POST", path, json.dumps(body).encode(), timeout_s)

    async def healthy(self) -> bool:
        """Whether the member can answer linearizable reads."""
        try:
            answer = await self._exchange("GET", "/health", b"", ASK_TIMEOUT_S)
        except (Refused, Unknown):
            return False
        return answer.get("health") == "true"

    async def _exchange(
        self, method: str, path: str, content: bytes, timeout_s: float
    ) -> dict[str, Any]:
        response = await self._connection.request(method, path, content, timeout_s)
        if response.status != 200:
            raise Unknown(response.body.decode(errors="replace"))
        fields: dict[str, Any] = json.loads(response.body)
        return fields

    async def close(self) -> None:
        """Drop the connection."""
        self._connection.abort()


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def _value(answer: Mapping[str, Any]) -> str | None:
    found = answer.get("kvs")
    return b64decode(found[0].get("value", "")).decode() if found else None


def _revision(answer: Mapping[str, Any]) -> str:
    """The revision of a key's last change; "0": the key is absent."""
    found = answer.get("kvs")
    return str(found[0]["mod_revision"]) if found else "0"


def _write(name: str, value: str | None) -> dict[str, Any]:
    """The write of a value as a part of a transaction."""
    if value is None:
        return {"request_delete_range": {"key": _encoded(name)}}
    return {"request_put": {"key": _encoded(name), "value": _encoded(value)}}


def _done(micro: Sequence[Any], values: Values) -> Any:
    """Apply a micro-operation to ``values``, and return its result."""
    name, key, *arguments = micro
    before = values[key]
    match name:
        case "get":
            return before
        case "set":
            values[key] = arguments[0]
            return None
        case "del":
            values[key] = None
            return None
        case "append":
            values[key] = (before or "") + arguments[0]
            return None
        case "incr":
            number = int(before or 0) + arguments[0]
            values[key] = str(number)
            return number
    raise ValueError(f"transactions cannot {name}")


class Etcd(ProcessSystem):
    """Implements ``system.System``. Data is always on disk, since etcd has no other mode."""

    name = "etcd"
    programs = PROGRAMS
    operations = OPERATIONS
    protocols: tuple[str, ...] = ("http",)
    services = ("peer", "client")

    def __init__(self, options: Options, network: Network) -> None:
        super().__init__(options.nodes, network)
        self._flags = options.settings
        # No wipe: a member whose disk is lost has to be replaced by a new member.
        own = (PROCESS_FAULTS - {FaultKind.WIPE}) | {FaultKind.TRANSFER}
        self.faults = own | self.network.faults

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """The process of a node. Its election timeout is half of the default."""
        peer = "http://{}:{}".format(*self.network.listen(node, "peer"))
        client = "http://{}:{}".format(*self.network.listen(node, "client"))
        members = ",".join(f"{other}={self._url(other)}" for other in self.nodes)
        flags = {
            "name": node,
            "data-dir": str(self.data(node) / "etcd"),
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": self._url(node),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "initial-cluster": members,
            "heartbeat-interval": "50",
            "election-timeout": "500",
            "logger": "zap",
            **self._flags,
        }
        return [["etcd", *(f"--{name}={value}" for name, value in flags.items())]]

    def _url(self, node: str) -> str:
        """The URL by which all members know a member."""
        return "http://{}:{}".format(*self.network.reach(node, node, "peer"))

    def connect(self, node: str, protocol: str) -> EtcdClient:
        del protocol
        return EtcdClient(self.network.client(node, "client"))

    async def serves(self, node: str) -> bool:
        return bool(await self._with(node, lambda client: client.healthy()))

    async def leaders(self) -> list[str]:
        """The members that take themselves for the leader, the newest term first."""
        terms: dict[str, int] = {}
        for node in self.nodes:
            status = await self._status(node)
            if status and status.get("leader") == status["header"]["member_id"]:
                terms[node] = int(status["raftTerm"])
        return sorted(terms, key=lambda node: -terms[node])

    async def transfer(self, group: int, target: str | None) -> None:
        """Ask the leader to transfer its leadership, to any member if no target is given."""
        del group
        leading = await self.leaders()
        if not leading:
            return
        others = [node for node in self.nodes if node != leading[0]]
        status = await self._status(target if target in others else others[0])
        if status:
            body = {"targetID": status["header"]["member_id"]}
            path = "/v3/maintenance/transfer-leadership"
            await self._with(leading[0], lambda client: client.ask(path, body, ASK_TIMEOUT_S))

    async def _status(self, node: str | None) -> dict[str, Any] | None:
        path = "/v3/maintenance/status"
        status: dict[str, Any] | None = None
        if node is not None:
            status = await self._with(node, lambda client: client.ask(path, {}, ASK_TIMEOUT_S))
        return status

    async def _with(self, node: str, do: Callable[[EtcdClient], Any]) -> Any:
        """Ask a member on a new connection; ``None``: there is no answer."""
        if not self.running(node) or node in self._paused:
            return None
        client = EtcdClient(self.network.client(node, "client"))
        try:
            return await do(client)
        except (Refused, Unknown):
            return None
        finally:
            await client.close()


def etcd(options: Options) -> Etcd:
    """Creates the system of ``--system etcd``."""
    return Etcd(options, Namespaces())
