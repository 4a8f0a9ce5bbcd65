"""etcd as an experimental control: a system known to be correct, which must pass all checks.

The harness uses Debian's etcd-server and its JSON gateway. etcd's reads and writes are linearizable
by default. It has no request for ``incr`` or for read-modify-write transactions. These are
implemented as in etcd's own ``concurrency.STM``: read, compute, and write in a transaction that
requires the keys read to be unchanged.

``--setting NAME=VALUE`` passes the flag ``--NAME=VALUE`` to every member.
"""

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.system import FaultKind, Network, SystemOptions
from jepsen_like.live.systems.namespaces import NamespaceNetwork
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem

STATUS_TIMEOUT_S: Final = 0.5
PROGRAMS: Final = {"etcd": "etcd-server"}
OPERATIONS: Final = frozenset({"get", "set", "cas", "incr", "del", "txn", "append"})

Values = dict[str, str | None]
"""Values by key. None means that the key does not exist."""


class EtcdClient:
    """A ``target.Client`` for etcd's JSON gateway."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = HttpConnection(address)

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        name = _b64(key)
        match op:
            case "get":
                response = await self.post("/v3/kv/range", {"key": name}, timeout_s)
                return _value(response)
            case "set":
                body = {"key": name, "value": _b64(args[0]), "prev_kv": True}
                return "prev_kv" not in await self.post("/v3/kv/put", body, timeout_s)
            case "del":
                response = await self.post("/v3/kv/deleterange", {"key": name}, timeout_s)
                return int(response.get("deleted", 0)) == 1
            case "cas":
                return await self._cas(name, args[0], args[1], timeout_s)
            case "incr":
                (number,) = await self._transact([["incr", key, args[0]]], timeout_s)
                return number
            case "txn":
                return await self._transact(args, timeout_s)
        raise ValueError(f"unsupported operation for etcd: {op}")

    async def _cas(self, name: str, expected: str | None, new: str, timeout_s: float) -> bool:
        condition: dict[str, Any] = {"key": name, "target": "VALUE", "result": "EQUAL"}
        if expected is None:
            condition |= {"target": "CREATE", "create_revision": "0"}
        else:
            condition["value"] = _b64(expected)
        put = {"request_put": {"key": name, "value": _b64(new)}}
        body = {"compare": [condition], "success": [put]}
        return bool((await self.post("/v3/kv/txn", body, timeout_s)).get("succeeded", False))

    async def _transact(self, micros: Sequence[Any], timeout_s: float) -> list[Any]:
        """Execute a transaction optimistically. Raise ``Rejected`` if every attempt conflicts."""
        names = sorted({micro[1] for micro in micros})
        reads = [{"request_range": {"key": _b64(name)}} for name in names]
        deadline = time.monotonic() + timeout_s
        while (remaining := deadline - time.monotonic()) > 0:
            try:
                read_response = await self.post("/v3/kv/txn", {"success": reads}, remaining)
            except OutcomeUnknown as error:
                raise Rejected(
                    f"the transaction failed while reading, so nothing was written: {error}"
                ) from None
            found = [response["response_range"] for response in read_response["responses"]]
            before: Values = {n: _value(response) for n, response in zip(names, found, strict=True)}
            after = dict(before)
            results = [_apply_micro_op(micro, after) for micro in micros]
            conditions = [
                {
                    "key": _b64(name),
                    "target": "MOD",
                    "result": "EQUAL",
                    "mod_revision": _revision(response),
                }
                for name, response in zip(names, found, strict=True)
            ]
            writes = [
                _write_op(name, value) for name, value in after.items() if value != before[name]
            ]
            body = {"compare": conditions, "success": writes}
            remaining = max(0.05, deadline - time.monotonic())
            if (await self.post("/v3/kv/txn", body, remaining)).get("succeeded", False):
                return results
        raise Rejected("transaction not applied: every attempt conflicted with another write")

    async def post(self, path: str, body: Mapping[str, Any], timeout_s: float) -> dict[str, Any]:
        """Send a request. An error response raises ``OutcomeUnknown``, since it is ambiguous."""
        return await self._exchange("POST", path, json.dumps(body).encode(), timeout_s)

    async def is_healthy(self) -> bool:
        """Return whether the member can serve linearizable reads."""
        try:
            response = await self._exchange("GET", "/health", b"", STATUS_TIMEOUT_S)
        except Rejected, OutcomeUnknown:
            return False
        return response.get("health") == "true"

    async def _exchange(
        self, method: str, path: str, content: bytes, timeout_s: float
    ) -> dict[str, Any]:
        response = await self._connection.request(method, path, content, timeout_s)
        if response.status != 200:
            raise OutcomeUnknown(response.body.decode(errors="replace"))
        fields: dict[str, Any] = json.loads(response.body)
        return fields

    async def close(self) -> None:
        self._connection.abort()


def _b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def _value(response: Mapping[str, Any]) -> str | None:
    found = response.get("kvs")
    return b64decode(found[0].get("value", "")).decode() if found else None


def _revision(response: Mapping[str, Any]) -> str:
    """Return the revision of a key's last modification, or ``"0"`` if it does not exist."""
    found = response.get("kvs")
    return str(found[0]["mod_revision"]) if found else "0"


def _write_op(name: str, value: str | None) -> dict[str, Any]:
    if value is None:
        return {"request_delete_range": {"key": _b64(name)}}
    return {"request_put": {"key": _b64(name), "value": _b64(value)}}


def _apply_micro_op(micro: Sequence[Any], values: Values) -> Any:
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
    raise ValueError(f"unsupported operation in a transaction: {name}")


class Etcd(ProcessSystem):
    """An etcd cluster as the system under test. etcd has no in-memory mode."""

    name = "etcd"
    programs = PROGRAMS
    operations = OPERATIONS
    protocols: tuple[str, ...] = ("http",)
    services = ("peer", "client")

    def __init__(self, options: SystemOptions, network: Network) -> None:
        super().__init__(options.nodes, network)
        self._flags = options.settings
        # Wipes are not supported: a member that has lost its disk must be replaced by a new one.
        supported = (PROCESS_FAULTS - {FaultKind.WIPE}) | {FaultKind.TRANSFER}
        self.faults = supported | self.network.faults

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """Return a member's command line, with half the default election timeout."""
        peer = "http://{}:{}".format(*self.network.listen(node, "peer"))
        client = "http://{}:{}".format(*self.network.listen(node, "client"))
        members = ",".join(f"{other}={self._url(other)}" for other in self.nodes)
        flags = {
            "name": node,
            "data-dir": str(self.data_dir(node) / "etcd"),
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
        """Return the peer URL that a member advertises."""
        return "http://{}:{}".format(*self.network.reach(node, node, "peer"))

    def connect(self, node: str, protocol: str) -> EtcdClient:
        del protocol
        return EtcdClient(self.network.client(node, "client"))

    async def is_serving(self, node: str) -> bool:
        return bool(await self._with_client(node, lambda client: client.is_healthy()))

    async def leaders(self) -> list[str]:
        """Return the leader with the highest term."""
        terms: dict[str, int] = {}
        for node in self.nodes:
            status = await self._status(node)
            if status and status.get("leader") == status["header"]["member_id"]:
                terms[node] = int(status["raftTerm"])
        return sorted(terms, key=lambda node: -terms[node])[:1]

    async def transfer(self, group: int, target: str | None) -> None:
        """Transfer leadership to ``target``, or to any other member if it is None."""
        del group
        current_leaders = await self.leaders()
        if not current_leaders:
            return
        others = [node for node in self.nodes if node != current_leaders[0]]
        status = await self._status(target if target and target in others else others[0])
        if status:
            body = {"targetID": status["header"]["member_id"]}
            path = "/v3/maintenance/transfer-leadership"
            await self._with_client(
                current_leaders[0], lambda client: client.post(path, body, STATUS_TIMEOUT_S)
            )

    async def _status(self, node: str) -> Any:
        path = "/v3/maintenance/status"
        return await self._with_client(node, lambda client: client.post(path, {}, STATUS_TIMEOUT_S))

    async def _with_client(self, node: str, action: Callable[[EtcdClient], Any]) -> Any:
        """Call ``action`` with a new client, or return None if ``node`` does not respond."""
        if not self.running(node) or node in self._paused:
            return None
        client = EtcdClient(self.network.client(node, "client"))
        try:
            return await action(client)
        except Rejected, OutcomeUnknown:
            return None
        finally:
            await client.close()


def etcd(options: SystemOptions) -> Etcd:
    return Etcd(options, NamespaceNetwork())
