"""Pipelined client for Redis, Valkey, Dragonfly, Redis Cluster and raftcache.

hiredis encodes and parses RESP. redis-py is not used because it is several times slower per
command, and because it retries individual commands after a failure, whereas all commands for a key
must be retried together.
"""

import asyncio
import contextlib
import os
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from typing import Any, Final, NamedTuple, cast

import hiredis
from hiredis import ReplyError

from raftcache.common.hash_tags import SLOTS, slot_of
from raftcache.common.network_errors import describe_address_error

CONNECT_TIMEOUT_S: Final = 5.0
READ_TIMEOUT_S: Final = 20.0
"""Time to wait for more data while a reply is outstanding. The connection is then closed."""
RETRY_INTERVAL_S: Final = 0.2
SCAN_COUNT: Final = 1000
DATABASES: Final = 16
MAX_DATABASES: Final = 1024
_READ_BYTES: Final = 1024**2
_TRANSIENT_ERRORS: Final = frozenset(
    {"ASK", "BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "MOVED", "NOREPLICAS"}
    | {"READONLY", "TRYAGAIN", "UNCERTAIN"}
)
"""Error codes for which a retry of the same command may succeed."""

Command = tuple[bytes | str | int, ...]
Job = tuple[bytes, Sequence[Command]]
"""A key and a sequence of commands on that key. The sequence is safe to retry from the start."""
_pack: Final = cast("Callable[[Command], bytes]", hiredis.pack_command)


class UnreachableError(Exception):
    """A server is unreachable or did not reply in time."""


class MigrationError(Exception):
    """The migration cannot start or continue. The message gives the cause and remedy."""


class RedisAddress(NamedTuple):
    """A host and port, or a Unix socket path with port 0."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host and self.port else self.host
        return f"{host}:{self.port}" if self.port else host

    @classmethod
    def parse(cls, text: str) -> RedisAddress:
        """Parse ``host:port``."""
        host, _, port = text.rpartition(":")
        return cls(host.strip("[]"), int(port))


@dataclass(frozen=True, slots=True)
class ServerCredentials:
    """Credentials for a server. ``hint`` explains in error messages how to provide them."""

    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    hint: str = ""


def error_code(reply: object) -> str:
    """Return the code of an error reply, or an empty string for any other reply."""
    return str(reply).partition(" ")[0] if isinstance(reply, ReplyError) else ""


def is_transient(reply: object) -> bool:
    return error_code(reply) in _TRANSIENT_ERRORS


def is_unknown_command(reply: object) -> bool:
    return isinstance(reply, ReplyError) and "unknown command" in str(reply).lower()


class RedisConnection:
    """A RESP connection. It is unusable after any method has raised ``OSError``."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._parser = hiredis.Reader()
        self.database = 0
        self.run_id = ""
        """The server's ``run_id``, which changes on every restart."""

    @classmethod
    async def open(cls, address: RedisAddress, login: ServerCredentials) -> RedisConnection:
        """Connect and authenticate. Bad credentials or certificates raise ``MigrationError``."""
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if address.port:
                    opening = asyncio.open_connection(*address, ssl=login.tls, limit=_READ_BYTES)
                else:
                    opening = asyncio.open_unix_connection(address.host, limit=_READ_BYTES)
                connection = cls(*await opening)
        except ssl.SSLCertVerificationError as error:
            reason = f"certificate verification failed: {error.verify_message}"
            raise MigrationError(f"{address}: {reason}") from None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await connection._authenticate(address, login)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _authenticate(self, address: RedisAddress, login: ServerCredentials) -> None:
        if login.password is not None:
            texts = *filter(None, [login.user]), login.password
            (reply,) = await self.execute([("AUTH", *map(os.fsencode, texts))])
            if is_transient(reply) or "max number of clients" in str(reply):
                raise ConnectionError("the server is temporarily not accepting clients")
            # Do not display the error text: some errors quote the command, including the password.
            if isinstance(reply, ReplyError) and "without any password" not in str(reply):
                raise MigrationError(f"{address}: authentication failed; {login.hint}")
        # The last two commands are best effort. They identify the connection in CLIENT LIST and
        # keep reads from updating access times.
        info, *_ = await self.execute(
            [
                ("INFO", "server"),
                ("CLIENT", "SETNAME", "raftcache-migration"),
                ("CLIENT", "NO-TOUCH", "ON"),
            ]
        )
        if error_code(info) == "NOAUTH":
            raise MigrationError(f"{address}: authentication required; {login.hint}")
        self.run_id = _parse_info(info).get("run_id", "")

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting for their replies."""
        self._writer.write(b"".join(map(_pack, commands)))

    async def receive(self, timeout_s: float | None = READ_TIMEOUT_S) -> list[Any]:
        """Read once and return the complete replies, with errors as ``ReplyError`` objects."""
        async with asyncio.timeout(timeout_s):
            data = await self._reader.read(_READ_BYTES)
        if not data:
            raise ConnectionError("connection closed by the server")
        self._parser.feed(data)
        replies = []
        try:
            while (reply := self._parser.gets()) is not False:
                replies.append(reply)
        except hiredis.ProtocolError:
            raise ConnectionError("protocol error: the reply is not valid RESP") from None
        return replies

    async def execute(self, commands: Sequence[Command]) -> list[Any]:
        """Send ``commands`` as one pipeline and return their replies."""
        self.send(commands)
        replies: list[Any] = []
        while len(replies) < len(commands):
            replies += await self.receive()
        return replies

    def close(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self._writer.transport.abort()


def _parse_info(info: object) -> dict[str, str]:
    """Parse an ``INFO`` reply into a dictionary, which is empty for an error reply."""
    lines = info.decode(errors="replace").splitlines() if isinstance(info, bytes) else []
    return {name: value for name, colon, value in (x.partition(":") for x in lines) if colon}


def _describe_error(error: OSError, address: RedisAddress) -> str:
    if isinstance(error, ssl.SSLError):
        return f"{address}: TLS error: {error.reason or error}"
    if error.errno is None and not isinstance(error, TimeoutError):
        return f"{address}: {error or 'connection closed by the server'}"
    return (
        describe_address_error(error, *address) if address.port else f"{address}: {error.strerror}"
    )


class RedisServer:
    """A client for a standalone server or a cluster.

    Transient failures are reported through ``notify`` and retried for ``retry_timeout_s`` seconds,
    after which methods raise ``UnreachableError``.
    """

    def __init__(
        self,
        addresses: Sequence[RedisAddress],
        login: ServerCredentials,
        notify: Callable[[str], None],
    ) -> None:
        self.name = str(addresses[0])
        self.product = "unknown server"
        self.login = login
        self.retry_timeout_s = 0.0
        self.is_raftcache = self.is_replica = False
        self.supports_expiretime = self.supports_field_ttls = True
        """Whether the server supports ``PEXPIRETIME`` (Redis 7.0) and ``HPEXPIRETIME`` (7.4)."""
        self.clock_ahead_ms = 0
        self.restarts = 0
        """Number of restarts detected. Always 0 for raftcache, which loses no data on restart."""
        self.retried_keys: set[bytes] = set()
        """Keys to check again, because the server may still apply an earlier attempt."""
        self._addresses = list(addresses)
        """Known node addresses. The one in use comes first."""
        self._notify = notify
        self._connections: dict[RedisAddress, RedisConnection] = {}
        self._run_ids: dict[RedisAddress, str] = {}
        self._owners: list[RedisAddress] = []
        """The master of each slot of a Redis Cluster."""
        self.masters = self._addresses[:1]
        """The masters of a Redis Cluster, or else the one node in use."""
        self._databases = 0
        """Number of databases that ``sizes`` counts with ``DBSIZE``, or 0 to use ``INFO``."""
        self._lock = asyncio.Lock()

    async def open(self, *, raftcache: bool) -> None:
        """Connect and inspect the server. ``raftcache`` is assumed if ``INFO`` is denied."""
        if len(self._addresses) > 1:
            self.retry_timeout_s = max(
                self.retry_timeout_s, len(self._addresses) * CONNECT_TIMEOUT_S
            )
        info_reply = await self.execute(("INFO",))
        info = _parse_info(info_reply)
        self.is_raftcache = "raftcache_version" in info if info else raftcache
        self.is_replica = info.get("role") == "slave" and not self.is_raftcache
        for vendor in ("raftcache", "Dragonfly", "Valkey", "Redis"):
            if version := info.get(f"{vendor.lower()}_version"):
                self.product = f"{vendor} {version}"
                break
        if self.is_raftcache:
            self._databases = DATABASES
            await self._find_nodes()
        elif info.get("cluster_enabled") != "0":
            await self.find_masters(first=True)
        if not self.is_raftcache and not (info and b"# Keyspace" in info_reply):
            await self._count_databases()
        ((expiretime_reply, field_ttl_reply),) = await self.run(
            0, [(b"k", [("PEXPIRETIME", "k"), ("HPEXPIRETIME", "k", "FIELDS", 1, "f")])]
        )
        self.supports_expiretime = not is_unknown_command(expiretime_reply)
        self.supports_field_ttls = not is_unknown_command(field_ttl_reply)
        before = time.time()
        time_reply = await self.execute(("TIME",))
        if isinstance(time_reply, list):
            ahead_s = int(time_reply[0]) + int(time_reply[1]) / 1e6 - (before + time.time()) / 2
            self.clock_ahead_ms = round(1000 * ahead_s)

    async def _count_databases(self) -> None:
        while self._databases < MAX_DATABASES:
            reply = await self.execute(("SELECT", self._databases))
            if reply != b"OK":
                break
            self._databases += 1
        if error_code(reply) == "NOPERM":
            self._notify(
                f"INFO and SELECT are not permitted on {self.name}. Other databases cannot be"
                " detected."
            )
        self._databases = max(1, self._databases)

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def drop_connection(self, address: RedisAddress) -> None:
        """Disconnect from a node that may be hung, because reconnecting detects that sooner."""
        async with self._lock:
            if address in self._connections:
                self._connections.pop(address).close()

    def now_ms(self) -> int:
        """Return the current time on the server's wall clock, in Unix milliseconds."""
        return round(time.time() * 1000) + self.clock_ahead_ms

    # -- nodes

    async def _find_nodes(self) -> None:
        """Discover the other raftcache nodes with ``CLUSTER NODES``, for failover.

        Ignore the reply unless it lists the address that this client connected to. Otherwise, the
        advertised addresses might lead to unrelated servers on this network.
        """
        nodes = await self.execute(("CLUSTER", "NODES"))
        self.close()  # after CLUSTER NODES, the connection would receive MOVED redirects
        lines = nodes.decode().splitlines() if isinstance(nodes, bytes) else []
        listed = [RedisAddress.parse(line.split()[1].partition("@")[0]) for line in lines]
        host, port = self._addresses[0]
        if {(host, port), ("127.0.0.1" if host == "localhost" else host, port)} & {*listed}:
            self._addresses += [each for each in listed if each not in self._addresses]

    async def find_masters(self, *, first: bool = False) -> None:
        """Refresh a Redis Cluster's slot map. ``first`` also detects whether it is a cluster."""
        if first or self._owners:
            self._update_slots(await self.execute(("CLUSTER", "SLOTS")))

    def _update_slots(self, ranges: Any) -> None:
        if not isinstance(ranges, list) or not ranges:
            return
        queried = self._addresses[0]
        owners = self._owners or [queried] * SLOTS
        for low, high, *nodes in ranges:
            found = [
                RedisAddress(queried.host if host in (None, b"", b"?") else host.decode(), port)
                for host, port, *_ in nodes
            ]
            owners[low : high + 1] = found[:1] * (high + 1 - low)
            self._addresses += [each for each in found if each not in self._addresses]
        self._owners = owners
        self.masters = sorted(set(owners))

    async def replication_ids(self) -> set[str]:
        """Return the IDs that only a master and its replicas, or one cluster's nodes, share."""

        async def replication_id(address: RedisAddress) -> str:
            with contextlib.suppress(OSError, MigrationError):
                with contextlib.closing(
                    await RedisConnection.open(address, self.login)
                ) as connection:
                    (info,) = await connection.execute([("INFO", "replication")])
                return _parse_info(info).get("master_replid", "")
            return ""

        return set(await asyncio.gather(*map(replication_id, self._addresses))) - {""}

    # -- commands

    async def run(self, database: int, jobs: Sequence[Job]) -> list[list[Any]]:
        """Return the replies to each job, retrying whole jobs after transient errors."""
        replies: list[list[Any]] = [[]] * len(jobs)
        pending: Sequence[int] = range(len(jobs))
        asking: dict[int, RedisAddress] = {}
        """Targets of ``ASK`` redirects. Each index in ``jobs`` maps to the node to retry on."""
        async with self._lock:
            retry = _RetryState(self, self._notify)
            while pending:
                assignments: dict[tuple[RedisAddress, bool], Sequence[int]] = self._assign_jobs(
                    jobs, pending, asking
                )
                outcomes = await asyncio.gather(
                    *(
                        self._attempt(address, database, [jobs[i][1] for i in indexes], redirected)
                        for (address, redirected), indexes in assignments.items()
                    )
                )
                pending = []
                asking = {}
                failure = ""
                for ((address, _), indexes), outcome in zip(
                    assignments.items(), outcomes, strict=True
                ):
                    if isinstance(outcome, str):
                        pending = [*pending, *indexes]
                        failure = outcome
                        continue
                    job_replies, failures = outcome
                    for index, job_reply in zip(indexes, job_replies, strict=True):
                        replies[index] = job_reply
                    for index, error in failures.items():
                        if error_code(error) == "ASK":
                            redirect = RedisAddress.parse(str(error).split()[2])
                            asking[indexes[index]] = redirect._replace(
                                host=redirect.host or address.host
                            )
                        if error_code(error) not in ("ASK", "MOVED"):
                            failure = f"{address}: {error}"
                    pending = [*pending, *(indexes[index] for index in failures)]
                if pending:
                    self.retried_keys.update(jobs[index][0] for index in pending)
                    await retry.wait(failure)
                    await self._reroute(failed=bool(failure))
            retry.finish()
        return replies

    def _assign_jobs(
        self, jobs: Sequence[Job], indexes: Sequence[int], asking: dict[int, RedisAddress]
    ) -> dict[tuple[RedisAddress, bool], Sequence[int]]:
        """Group the ``indexes`` of jobs by (node, whether it is the target of an ``ASK``)."""
        if not self._owners:
            return {(self._addresses[0], False): indexes}
        assignments: dict[RedisAddress, list[int]] = {}
        for index in indexes:
            address = asking.get(index) or self._owners[slot_of(jobs[index][0])]
            assignments.setdefault(address, []).append(index)
        redirected = set(asking.values())
        return {
            (address, address in redirected): indexes for address, indexes in assignments.items()
        }

    async def _attempt(
        self,
        address: RedisAddress,
        database: int | None,
        jobs: list[Sequence[Command]],
        asking: bool,
    ) -> tuple[list[list[Any]], dict[int, ReplyError]] | str:
        """Send ``jobs`` to one node, after selecting ``database`` unless it is None.

        Return their replies and their transient errors by index, or a message if the connection
        failed.
        """
        commands = [*chain.from_iterable(jobs)]
        try:
            connection = await self._connection(address)
            select_error: Any = None
            if database is not None and connection.database != database:
                (selected,) = await connection.execute([("SELECT", database)])
                select_error = selected if isinstance(selected, ReplyError) else None
                connection.database = connection.database if select_error else database
            if select_error is not None:
                flat = [select_error] * len(commands)
            elif asking:
                flat = (await connection.execute([x for c in commands for x in (("ASKING",), c)]))[
                    1::2
                ]
            else:
                flat = await connection.execute(commands)
            if database is None:
                for command, reply in zip(commands, flat, strict=True):
                    if command[0] == "SELECT" and reply == b"OK":
                        connection.database = int(command[1])
        except OSError as error:
            if address in self._connections:
                self._connections.pop(address).close()
            return _describe_error(error, address)
        ends = [*accumulate(map(len, jobs))]
        job_replies = [*map(flat.__getitem__, map(slice, [0, *ends], ends))]
        if ReplyError not in set(map(type, flat)):
            return job_replies, {}
        errors = (next(filter(is_transient, job_reply), None) for job_reply in job_replies)
        return job_replies, {
            index: error for index, error in enumerate(errors) if error is not None
        }

    async def _connection(self, address: RedisAddress) -> RedisConnection:
        if address not in self._connections:
            connection = self._connections[address] = await RedisConnection.open(
                address, self.login
            )
            if self._run_ids.setdefault(address, connection.run_id) != connection.run_id:
                self._run_ids[address] = connection.run_id
                self.restarts += not self.is_raftcache
        return self._connections[address]

    async def _reroute(self, *, failed: bool) -> None:
        """Switch to the next node if ``failed``, and refresh the slot map of a Redis Cluster."""
        if failed and len(self._addresses) > 1:
            self._addresses.append(self._addresses.pop(0))
        if not self._owners:
            self.masters = self._addresses[:1]
            return
        outcome = await self._attempt(self._addresses[0], None, [[("CLUSTER", "SLOTS")]], False)
        if not isinstance(outcome, str):
            self._update_slots(outcome[0][0][0])
        elif not failed:  # advance only once per call, so that no node is skipped
            self._addresses.append(self._addresses.pop(0))

    async def _execute_on(
        self, database: int | None, commands: Sequence[Command], master: RedisAddress | None = None
    ) -> list[Any]:
        """Execute ``commands`` on one node, with retries.

        In a Redis Cluster, ``master`` selects the node. The result is empty if it is no longer a
        master.
        """
        async with self._lock:
            retry = _RetryState(self, self._notify)
            while not (master and self._owners and master not in self.masters):
                address = master if master and self._owners else self._addresses[0]
                outcome = await self._attempt(address, database, [commands], False)
                if not isinstance(outcome, str) and not outcome[1]:
                    retry.finish()
                    return outcome[0][0]
                failure = outcome if isinstance(outcome, str) else f"{address}: {outcome[1][0]}"
                await retry.wait(failure)
                await self._reroute(failed=True)
        return []

    async def execute(self, command: Command) -> Any:
        """Execute a keyless command on any node and return the reply."""
        return (await self._execute_on(None, [command]))[0]

    async def info(self, *sections: str) -> list[dict[str, str]]:
        """Return the fields of the given ``INFO`` sections for each master."""
        commands = [("INFO", section) for section in sections]
        return [
            {name: value for reply in replies for name, value in _parse_info(reply).items()}
            for master in self.masters
            if (replies := await self._execute_on(None, commands, master))
        ]

    # -- keys

    async def sizes(self) -> dict[int, int]:
        """Return the number of keys in each nonempty database."""
        sizes = Counter[int]()
        if not self._databases:
            for info in await self.info("keyspace"):
                for name, value in info.items():
                    if name.startswith("db") and name[2:].isdigit():
                        sizes[int(name[2:])] += int(value.partition("keys=")[2].partition(",")[0])
        else:
            commands = [x for n in range(self._databases) for x in (("SELECT", n), ("DBSIZE",))]
            for master in self.masters:
                replies = await self._execute_on(None, commands, master)
                for number, (selected, size) in enumerate(
                    zip(replies[::2], replies[1::2], strict=True)
                ):
                    if selected == b"OK" or self._databases == 1:
                        sizes[number] += _raise_on_error(self, size)
        return {database: size for database, size in sorted(sizes.items()) if size}

    async def scan(self, database: int) -> AsyncIterator[list[bytes]]:
        """Yield the keys of a database in batches. A key may be returned more than once."""
        done: set[RedisAddress] = set()
        while remaining := [each for each in self.masters if each not in done]:
            cursor = b"0"
            restarts = self.restarts
            command = "SCAN", cursor, "COUNT", SCAN_COUNT
            while replies := await self._execute_on(database, [command], remaining[0]):
                cursor, keys = _raise_on_error(self, replies[0])
                if keys:
                    yield list(dict.fromkeys(keys))
                if restarts != self.restarts:  # a cursor is invalid after a restart
                    cursor = b"0"
                    restarts = self.restarts
                elif cursor == b"0":
                    break
                command = "SCAN", cursor, "COUNT", SCAN_COUNT
            if not self._owners:
                return
            done.add(remaining[0])


def _raise_on_error(server: RedisServer, reply: Any) -> Any:
    if isinstance(reply, ReplyError):
        raise MigrationError(f"cannot list the keys of {server.name}: {reply}")
    return reply


class _RetryState:
    """Enforces one request's retry timeout, and reports its first failure and its recovery."""

    def __init__(self, server: RedisServer, notify: Callable[[str], None]) -> None:
        self._server = server
        self._notify = notify
        self._since: float | None = None
        self._notified = False

    async def wait(self, failure: str) -> None:
        """Wait to retry, or raise ``UnreachableError``. ``failure`` is empty for a redirect."""
        first = self._since is None
        self._since = time.monotonic() if self._since is None else self._since
        if time.monotonic() - self._since >= self._server.retry_timeout_s and (
            failure or not first
        ):
            raise UnreachableError(failure or f"{self._server.name}: too many redirects")
        if failure and not self._notified:
            self._notify(f"{failure}; retrying for up to {self._server.retry_timeout_s:g} s.")
            self._notified = True
        await asyncio.sleep(0 if first else RETRY_INTERVAL_S)

    def finish(self) -> None:
        """Notify the user that the server is available again, if a failure was reported earlier."""
        if self._notified:
            self._notify("Server available again; resuming.")
