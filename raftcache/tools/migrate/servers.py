"""Pipelines to Redis, Valkey, Dragonfly, a Redis Cluster or raftcache.

hiredis writes and parses the protocol. redis-py is not used: it repeats single commands after a
failure, where all commands of a key have to be repeated, and takes several times as long for each.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from binascii import crc_hqx
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

import hiredis
from hiredis import ReplyError

from raftcache.runtime.addresses import why_not

CONNECT_S: Final = 5.0
SILENCE_S: Final = 20.0
"""A connection on which a reply is due, and nothing comes for so long, is given up."""
PAUSE_S: Final = 0.2
"""Time between two attempts."""
SCAN_COUNT: Final = 1000
SLOTS: Final = 16384
DATABASES: Final = 16
MOST_DATABASES: Final = 1024
_READ_BYTES: Final = 1024**2
_TEMPORARY: Final = frozenset(
    {"ASK", "BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "MOVED", "NOREPLICAS"}
    | {"READONLY", "TRYAGAIN", "UNCERTAIN"}
)
"""The first words of errors after which the same command may succeed."""

Command = tuple[bytes | str | int, ...]
Job = tuple[bytes, Sequence[Command]]
"""A key and commands on it, which can be repeated from the first one on."""
_pack: Final = cast("Callable[[Command], bytes]", hiredis.pack_command)


class UnreachableError(Exception):
    """A server cannot be reached, or does not answer in time."""


class RefusedError(Exception):
    """The work cannot begin or go on; the message says why, and what to do."""


class Address(NamedTuple):
    """A host and a port, or the path of a Unix socket and 0."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host and self.port else self.host
        return f"{host}:{self.port}" if self.port else host

    @classmethod
    def of(cls, text: str) -> Address:
        """The address ``host:port``."""
        host, _, port = text.rpartition(":")
        return cls(host.strip("[]"), int(port))


@dataclass(frozen=True, slots=True)
class Login:
    """Credentials for a server. ``advice``: where they are given, for messages."""

    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    advice: str = ""


def code_of(reply: object) -> str:
    """The first word of an error; empty for other replies."""
    return str(reply).partition(" ")[0] if isinstance(reply, ReplyError) else ""


def is_temporary(reply: object) -> bool:
    """Whether a reply is an error that may pass."""
    return code_of(reply) in _TEMPORARY


def is_unknown(reply: object) -> bool:
    """Whether a reply says that the server has no such command."""
    return isinstance(reply, ReplyError) and "unknown command" in str(reply).lower()


def slot_of(key: bytes) -> int:
    """The slot of a key in a Redis Cluster."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closed else key, 0) % SLOTS


class Connection:
    """One connection. Its methods raise ``OSError``, after which it is of no use."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._parser = hiredis.Reader()
        self.database = 0
        self.run_id = ""
        """Another one after each start of the server."""

    @classmethod
    async def open(cls, address: Address, login: Login) -> Connection:
        """Connect and log in. ``RefusedError``: the credentials or certificates are wrong."""
        try:
            async with asyncio.timeout(CONNECT_S):
                if address.port:
                    opening = asyncio.open_connection(*address, ssl=login.tls, limit=_READ_BYTES)
                else:
                    opening = asyncio.open_unix_connection(address.host, limit=_READ_BYTES)
                connection = cls(*await opening)
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is not accepted: {error.verify_message}"
            raise RefusedError(f"{address}: {reason}") from None
        try:
            async with asyncio.timeout(CONNECT_S):
                await connection._log_in(address, login)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _log_in(self, address: Address, login: Login) -> None:
        if login.password is not None:
            (reply,) = await self.ask([("AUTH", *filter(None, [login.user]), login.password)])
            if is_temporary(reply) or "max number of clients" in str(reply):
                raise ConnectionError("it takes no login now")
            # Its text is not shown: some errors quote the command.
            if isinstance(reply, ReplyError) and "without any password" not in str(reply):
                raise RefusedError(f"{address} refuses the user or the password; {login.advice}")
        # The last two are wishes: to be recognised in CLIENT LIST, and to make no key look used.
        info, *_ = await self.ask(
            [
                ("INFO", "server"),
                ("CLIENT", "SETNAME", "raftcache-migration"),
                ("CLIENT", "NO-TOUCH", "ON"),
            ]
        )
        if code_of(info) == "NOAUTH":
            raise RefusedError(f"{address} needs a password; {login.advice}")
        self.run_id = _fields(info).get("run_id", "")

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting."""
        self._writer.write(b"".join(map(_pack, commands)))

    async def receive(self, silence_s: float | None = SILENCE_S) -> list[Any]:
        """The replies that come next, if any is complete. Errors are ``ReplyError``."""
        async with asyncio.timeout(silence_s):
            data = await self._reader.read(_READ_BYTES)
        if not data:
            raise ConnectionError("it has closed the connection")
        self._parser.feed(data)
        replies = []
        try:
            while (reply := self._parser.gets()) is not False:
                replies.append(reply)
        except hiredis.ProtocolError:
            raise ConnectionError("it does not speak Redis's protocol") from None
        return replies

    async def ask(self, commands: Sequence[Command]) -> list[Any]:
        """The replies to a pipeline."""
        self.send(commands)
        replies: list[Any] = []
        while len(replies) < len(commands):
            replies += await self.receive()
        return replies

    def close(self) -> None:
        """Close at once; what was not sent yet never is."""
        self._writer.transport.abort()


def _fields(info: object) -> dict[str, str]:
    """The fields of a reply to ``INFO``; none if that is forbidden."""
    lines = info.decode(errors="replace").splitlines() if isinstance(info, bytes) else []
    return {name: value for name, colon, value in (x.partition(":") for x in lines) if colon}


def _reason(error: OSError, address: Address) -> str:
    if isinstance(error, ssl.SSLError):
        return f"{address}: TLS has failed: {error.reason or error}"
    if error.errno is None and not isinstance(error, TimeoutError):
        return f"{address}: {error or 'it has closed the connection'}"
    return why_not(error, *address) if address.port else f"{address}: {error.strerror}"


class Server:
    """A server or a cluster. What fails for a while is tried again for ``patience_s``; then methods
    raise ``UnreachableError``. ``say`` is told of that."""

    def __init__(
        self, addresses: Sequence[Address], login: Login, say: Callable[[str], None]
    ) -> None:
        self.name = str(addresses[0])
        self.product = "a server"
        self.login = login
        self.patience_s = 0.0
        self.is_raftcache = self.is_replica = False
        self.knows_dates = self.knows_field_dates = True
        """Whether it has the commands of Redis 7.0, and of 7.4."""
        self.clock_ahead_ms = 0
        self.restarts = 0
        """How often another process has answered than before. raftcache loses nothing by that."""
        self.repeated: set[bytes] = set()
        """Keys whose commands were sent more than once. The first ones may yet arrive."""
        self._addresses = list(addresses)
        """The first one is in use."""
        self._say = say
        self._connections: dict[Address, Connection] = {}
        self._run_ids: dict[Address, str] = {}
        self._owners: list[Address] = []
        """The master of each slot of a Redis Cluster."""
        self.masters = self._addresses[:1]
        """The nodes that have all keys together."""
        self._databases = 0
        """Their number, where ``INFO`` does not list them."""
        self._lock = asyncio.Lock()

    async def open(self, *, raftcache: bool) -> None:
        """Connect, and find out what the server is and has. ``raftcache``: what it is taken for if
        it does not say."""
        if len(self._addresses) > 1:
            self.patience_s = max(self.patience_s, len(self._addresses) * CONNECT_S)
        said = await self.ask(("INFO",))
        info = _fields(said)
        self.is_raftcache = "raftcache_version" in info if info else raftcache
        self.is_replica = info.get("role") == "slave" and not self.is_raftcache
        for maker in ("raftcache", "Dragonfly", "Valkey", "Redis"):
            if version := info.get(f"{maker.lower()}_version"):
                self.product = f"{maker} {version}"
                break
        if self.is_raftcache:
            self._databases = DATABASES
            await self._find_nodes()
        elif info.get("cluster_enabled") != "0":
            await self.find_masters(first=True)
        if not self.is_raftcache and not (info and b"# Keyspace" in said):
            await self._count_databases()
        ((dates, field_dates),) = await self.run(
            0, [(b"k", [("PEXPIRETIME", "k"), ("HPEXPIRETIME", "k", "FIELDS", 1, "f")])]
        )
        self.knows_dates = not is_unknown(dates)
        self.knows_field_dates = not is_unknown(field_dates)
        before, told = time.time(), await self.ask(("TIME",))
        if isinstance(told, list):
            ahead_s = int(told[0]) + int(told[1]) / 1e6 - (before + time.time()) / 2
            self.clock_ahead_ms = round(1000 * ahead_s)

    async def _count_databases(self) -> None:
        while self._databases < MOST_DATABASES:
            reply = await self.ask(("SELECT", self._databases))
            if reply != b"OK":
                break
            self._databases += 1
        if code_of(reply) == "NOPERM":
            self._say(f"{self.name} forbids INFO and SELECT: further databases are not seen.")
        self._databases = max(1, self._databases)

    def close(self) -> None:
        """Close all connections."""
        while self._connections:
            self._connections.popitem()[1].close()

    async def distrust(self, address: Address) -> None:
        """Close the connection to a node that may hang: a new one finds that out sooner."""
        async with self._lock:
            if address in self._connections:
                self._connections.pop(address).close()

    def now_ms(self) -> int:
        """The Unix time by the server's clock."""
        return round(time.time() * 1000) + self.clock_ahead_ms

    # -- nodes

    async def _find_nodes(self) -> None:
        """Learn the other nodes of raftcache, to go on with when this one fails. Not if it
        knows itself by another address than ours: theirs may be somebody else's here."""
        nodes = await self.ask(("CLUSTER", "NODES"))
        self.close()  # who has asked that gets MOVED
        lines = nodes.decode().splitlines() if isinstance(nodes, bytes) else []
        listed = [Address.of(line.split()[1].partition("@")[0]) for line in lines]
        host, port = self._addresses[0]
        if {(host, port), ("127.0.0.1" if host == "localhost" else host, port)} & {*listed}:
            self._addresses += [each for each in listed if each not in self._addresses]

    async def find_masters(self, *, first: bool = False) -> None:
        """Learn which nodes have the slots now, if this is a Redis Cluster."""
        if first or self._owners:
            self._note_slots(await self.ask(("CLUSTER", "SLOTS")))

    def _note_slots(self, ranges: Any) -> None:
        if not isinstance(ranges, list) or not ranges:
            return
        asked = self._addresses[0]
        owners = self._owners or [asked] * SLOTS
        for low, high, *nodes in ranges:
            found = [
                Address(asked.host if host in (None, b"", b"?") else host.decode(), port)
                for host, port, *_ in nodes
            ]
            owners[low : high + 1] = found[:1] * (high + 1 - low)
            self._addresses += [each for each in found if each not in self._addresses]
        self._owners, self.masters = owners, sorted(set(owners))

    async def identities(self) -> set[str]:
        """Ids that only servers with the same data share: replicas, or nodes of one cluster."""

        async def identity(address: Address) -> str:
            with contextlib.suppress(OSError, RefusedError):
                with contextlib.closing(await Connection.open(address, self.login)) as connection:
                    (info,) = await connection.ask([("INFO", "replication")])
                return _fields(info).get("master_replid", "")
            return ""

        return set(await asyncio.gather(*map(identity, self._addresses))) - {""}

    # -- commands

    async def run(self, database: int, jobs: Sequence[Job]) -> list[list[Any]]:
        """The replies of each job. None of them is an error that may pass."""
        replies: list[list[Any]] = [[]] * len(jobs)
        left: Sequence[int] = range(len(jobs))
        asking: dict[int, Address] = {}
        """Jobs whose keys a Redis Cluster is just moving to that node."""
        async with self._lock:
            patience = _Patience(self, self._say)
            while left:
                shares: dict[tuple[Address, bool], Sequence[int]] = self._shares(jobs, left, asking)
                outcomes = await asyncio.gather(
                    *(
                        self._attempt(address, database, [jobs[i][1] for i in share], redirected)
                        for (address, redirected), share in shares.items()
                    )
                )
                left, asking, trouble = [], {}, ""
                for ((address, _), share), outcome in zip(shares.items(), outcomes, strict=True):
                    if isinstance(outcome, str):
                        left, trouble = [*left, *share], outcome
                        continue
                    answers, failures = outcome
                    for place, answer in zip(share, answers, strict=True):
                        replies[place] = answer
                    for place, error in failures.items():
                        if code_of(error) == "ASK":
                            there = Address.of(str(error).split()[2])
                            asking[share[place]] = there._replace(host=there.host or address.host)
                        if code_of(error) not in ("ASK", "MOVED"):
                            trouble = f"{address}: {error}"
                    left = [*left, *(share[place] for place in failures)]
                if left:
                    self.repeated.update(jobs[place][0] for place in left)
                    await patience.wait(trouble)
                    await self._reroute(failed=bool(trouble))
            patience.end()
        return replies

    def _shares(
        self, jobs: Sequence[Job], places: Sequence[int], asking: dict[int, Address]
    ) -> dict[tuple[Address, bool], Sequence[int]]:
        """The jobs for each node, and whether they were redirected. Those that were go alone."""
        if not self._owners:
            return {(self._addresses[0], False): places}
        shares: dict[Address, list[int]] = {}
        for place in places:
            address = asking.get(place) or self._owners[slot_of(jobs[place][0])]
            shares.setdefault(address, []).append(place)
        redirected = set(asking.values())
        return {(address, address in redirected): share for address, share in shares.items()}

    async def _attempt(
        self, address: Address, database: int | None, jobs: list[Sequence[Command]], asking: bool
    ) -> tuple[list[list[Any]], dict[int, ReplyError]] | str:
        """The replies of each job, and the temporary errors by job; or why there are no replies.
        ``database``: ``None`` where none is needed, or the commands select one."""
        commands = [command for job in jobs for command in job]
        try:
            connection = await self._connection(address)
            refusal: Any = None
            if database is not None and connection.database != database:
                (selected,) = await connection.ask([("SELECT", database)])
                refusal = selected if isinstance(selected, ReplyError) else None
                connection.database = connection.database if refusal else database
            if refusal is not None:
                flat = [refusal] * len(commands)
            elif asking:
                flat = (await connection.ask([x for c in commands for x in (("ASKING",), c)]))[1::2]
            else:
                flat = await connection.ask(commands)
            if database is None:
                for command, reply in zip(commands, flat, strict=True):
                    if command[0] == "SELECT" and reply == b"OK":
                        connection.database = int(command[1])
        except OSError as error:
            if address in self._connections:
                self._connections.pop(address).close()
            return _reason(error, address)
        answers, end = [], 0
        for job in jobs:
            answers.append(flat[end : (end := end + len(job))])
        if ReplyError not in set(map(type, flat)):
            return answers, {}
        errors = (next(filter(is_temporary, answer), None) for answer in answers)
        return answers, {place: error for place, error in enumerate(errors) if error is not None}

    async def _connection(self, address: Address) -> Connection:
        if address not in self._connections:
            connection = self._connections[address] = await Connection.open(address, self.login)
            if self._run_ids.setdefault(address, connection.run_id) != connection.run_id:
                self._run_ids[address] = connection.run_id
                self.restarts += not self.is_raftcache
        return self._connections[address]

    async def _reroute(self, *, failed: bool) -> None:
        """Go on with the next node after a failure, and ask a Redis Cluster for its masters."""
        if failed and len(self._addresses) > 1:
            self._addresses.append(self._addresses.pop(0))
        if not self._owners:
            self.masters = self._addresses[:1]
            return
        outcome = await self._attempt(self._addresses[0], None, [[("CLUSTER", "SLOTS")]], False)
        if isinstance(outcome, str):
            self._addresses.append(self._addresses.pop(0))
        else:
            self._note_slots(outcome[0][0][0])

    async def _ask_at(
        self, database: int | None, commands: Sequence[Command], master: Address | None = None
    ) -> list[Any]:
        """The replies of any node, or of a ``master``: none if it has ceased to be one."""
        async with self._lock:
            patience = _Patience(self, self._say)
            while not (master and self._owners and master not in self.masters):
                address = master if master and self._owners else self._addresses[0]
                outcome = await self._attempt(address, database, [commands], False)
                if not isinstance(outcome, str) and not outcome[1]:
                    patience.end()
                    return outcome[0][0]
                trouble = outcome if isinstance(outcome, str) else f"{address}: {outcome[1][0]}"
                await patience.wait(trouble)
                await self._reroute(failed=True)
        return []

    async def ask(self, command: Command) -> Any:
        """The reply of any node to a command without keys."""
        return (await self._ask_at(None, [command]))[0]

    async def ask_masters(self, command: Command) -> list[Any]:
        """The reply of each master."""
        return [x for each in self.masters for x in await self._ask_at(None, [command], each)]

    async def info(self, *sections: str) -> list[dict[str, str]]:
        """The fields in these sections of ``INFO``, of each master."""
        commands = [("INFO", section) for section in sections]
        return [
            {name: value for reply in replies for name, value in _fields(reply).items()}
            for master in self.masters
            if (replies := await self._ask_at(None, commands, master))
        ]

    # -- keys

    async def sizes(self) -> dict[int, int]:
        """The number of keys in each database that has some."""
        sizes = Counter[int]()
        if not self._databases:
            for info in await self.info("keyspace"):
                for name, value in info.items():
                    if name.startswith("db") and name[2:].isdigit():
                        sizes[int(name[2:])] += int(value.partition("keys=")[2].partition(",")[0])
        else:
            commands = [x for n in range(self._databases) for x in (("SELECT", n), ("DBSIZE",))]
            for master in self.masters:
                replies = await self._ask_at(None, commands, master)
                for number, (done, size) in enumerate(
                    zip(replies[::2], replies[1::2], strict=True)
                ):
                    if done == b"OK" or self._databases == 1:
                        sizes[number] += _checked(self, size)
        return {database: size for database, size in sorted(sizes.items()) if size}

    async def scan(self, database: int) -> AsyncIterator[list[bytes]]:
        """The keys of a database, some at a time; a key may come twice."""
        done: set[Address] = set()
        while left := [each for each in self.masters if each not in done]:
            cursor, restarts = b"0", self.restarts
            command = "SCAN", cursor, "COUNT", SCAN_COUNT
            while replies := await self._ask_at(database, [command], left[0]):
                cursor, keys = _checked(self, replies[0])
                if keys:
                    yield list(dict.fromkeys(keys))
                if restarts != self.restarts:  # a cursor means nothing to another process
                    cursor, restarts = b"0", self.restarts
                elif cursor == b"0":
                    break
                command = "SCAN", cursor, "COUNT", SCAN_COUNT
            if not self._owners:
                return
            done.add(left[0])


def _checked(server: Server, reply: Any) -> Any:
    if isinstance(reply, ReplyError):
        raise RefusedError(f"{server.name} does not list its keys: {reply}")
    return reply


class _Patience:
    """The attempts at one request."""

    def __init__(self, server: Server, say: Callable[[str], None]) -> None:
        self._server, self._say = server, say
        self._since: float | None = None
        self._told = False

    async def wait(self, trouble: str) -> None:
        """Wait for the next attempt. ``trouble``: empty if the request was only redirected."""
        first = self._since is None
        self._since = time.monotonic() if self._since is None else self._since
        if time.monotonic() - self._since >= self._server.patience_s and (trouble or not first):
            raise UnreachableError(trouble or f"{self._server.name} redirects for ever")
        if trouble and not self._told:
            self._say(f"{trouble}; trying again for {self._server.patience_s:g} s.")
            self._told = True
        await asyncio.sleep(0 if first else PAUSE_S)

    def end(self) -> None:
        """The request has succeeded."""
        if self._told:
            self._say("Going on.")
