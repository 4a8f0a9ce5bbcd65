"""An administrator that keeps changing a user's rules, and the clients of that user.

The clients keep their connections across the changes. A request is written as a *template*, in
which ``<MODE>`` stands for a key prefix on which the request needs that access mode, ``<C>`` for a
channel prefix, and ``$`` for a unique value. The modes follow the documentation.
"""

import asyncio
import json
import re
import struct
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.event_stream import EventStreamParser
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.memcached_protocol import Frame, ReplyReader
from jepsen_like.clients.resp import Args, Error, Null
from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.permissions.checker import TOKEN, PermissionChecker
from jepsen_like.simulation.workloads.permissions.rules import (
    AREAS,
    KEYSPACE_PATTERN,
    NAME,
    PREFIX,
    USER,
    ModelSelector,
    Need,
    Rules,
)
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.self_checking import TIMEOUT_S, SelfCheckingClient
from raftcache.cluster.metadata.users import GROUP

_SIMPLE: Final = (
    *("GET <R>s", "SET <W>s $", "SET <RW>s $ GET", "DEL <W>s", "INCR <RW>n", "EXISTS <>s"),
    *("MGET <R>s <R>n", "MSET <W>s $ <W>t $", "EXPIRE <W>s 60", "HSET <W>h f $", "HGET <R>h f"),
    *("LPUSH <W>l $", "LPOP <RW>l"),
)
"""Commands that the C extension can run, for a client or for a script."""
_COMMANDS: Final = (
    *(*_SIMPLE, *_SIMPLE, "APPEND <W>t $", "GETDEL <RW>s", "GETEX <RW>s PERSIST", "STRLEN <>s"),
    *("COPY <R>s <W>t REPLACE", "RENAME <RW>s <W>t", "LMOVE <RW>l <W>l LEFT LEFT", "MOVE <RW>t 1"),
    *("ZADD <W>z 1 m", "ZADD <RW>z INCR 1 m", "PUBLISH <C>c $"),
    *("SPUBLISH <C>c $", f"KEYS {PREFIX}*", f"SCAN 0 MATCH {PREFIX}* COUNT 500"),
    *("FLUSHDB", "RANDOMKEY", "SUNIONSTORE <W>u <R>u <R>u <R>u", "SDIFFSTORE <W>u <R>u <R>u"),
    *("ZUNIONSTORE <W>z 3 <R>z <R>z <R>z", "BITOP OR <W>b <R>b <R>b <R>b", "SMOVE <RW>u <W>u m"),
    *("ZRANGESTORE <W>z <R>z 0 -1", "SINTERCARD 3 <R>u <R>u <R>u", "LMPOP 2 <RW>l <RW>l LEFT"),
    *("XREAD STREAMS <R>x <R>x 0 0", "UNLINK <W>t <W>z <W>h"),
)
_HTTP: Final = (
    *2 * (("GET /v1/keys/<R>s", "get"), ("PUT /v1/keys/<W>s $", "set")),
    ("GET /v1/keys/<R>s?consistency=stale", "get"),
    ("GET /v1/keys/<RW>s?recache=1s", "get set"),
    ("GET /v1/keys/<R>none?wait=400ms", "get"),
    ("DELETE /v1/keys/<W>s", "del"),
    ("POST /v1/keys/<RW>n/incr", "incrby"),
    ("POST /v1/keys/<W>s/expire?ttl=60s", "expire"),
    (f"GET /v1/keys?prefix={PREFIX}", "scan"),
    (f"GET /v1/keys?prefix={PREFIX}&values=true", "scan get"),
    *2 * (("DELETE /v1/keys?prefix=<W>t", "scan del"),),
    ("POST /v1/flush", "flushall"),
)
"""Templates of HTTP requests, each with the Redis commands whose permissions it needs."""
_BATCH: Final = (
    ('{"op":"get","key":"<R>s"}', "get"),
    ('{"op":"set","key":"<W>s","value":"$"}', "set"),
    ('{"op":"delete","key":"<W>t"}', "del"),
    ('{"op":"incr","key":"<RW>n"}', "incrby"),
)
_MEMCACHED: Final = (
    ("<R>s", "get", 0x00, b""),
    ("<W>s $", "set", 0x01, bytes(8)),
    ("<W>s", "del", 0x04, b""),
    ("<RW>n", "incrby", 0x05, struct.pack("!QQI", 1, 0, 2**32 - 1)),
    ("<W>t $", "append", 0x0E, b""),
    ("<W>s", "expire", 0x1C, struct.pack("!I", 60)),
    ("<RW>s", "getex", 0x1D, struct.pack("!I", 60)),
)
"""Binary requests, as (template, equivalent Redis command, opcode, extras)."""
_SASL = 0x21
_AUTH_ERROR = 0x20
_DENIABLE: Final = sorted(
    {each.split()[0].lower() for each in _COMMANDS}
    | {"incrby", "eval", "select", "blpop", "subscribe"}
)
_MODES: Final = {"get": "R", "set": "W", "del": "W", "scan": ""}
_ON_ALL_KEYS: Final = ("flushdb", "flushall", "randomkey")
_SCRIPT: Final = (
    b"if ARGV[1] ~= '' then redis.call('SELECT', ARGV[1]) end return redis.call(unpack(ARGV, 2))"
)
_DENIED: Final = re.compile(rb"NOPERM|ACL failure|WRONGPASS")
_EXECUTED: Final = re.compile(rb"WRONGTYPE|ERR no such key|ERR source and destination")
STALL_S: Final = 0.2
"""Time for which writes are held back at their leaders while the rules change."""
BLOCK_S: Final = 0.4
CHANGE_INTERVALS_S: Final = (0.1, 0.3, 0.6, 1.0)
BOOSTED_POINTS: Final = {"user lease not confirmed": 0.2}


class _Request(NamedTuple):
    """A request that was generated from a template, with the permissions that it needs."""

    text: str
    needs: list[Need]
    args: Args = ()


class PermissionWorkload(SelfCheckingClient):
    """The user's clients, and an administrator that also writes and publishes everywhere."""

    prefix = PREFIX

    def __init__(
        self, cluster: Cluster, target: SimTarget, checker: StateChecker, marks: Marks
    ) -> None:
        super().__init__(target)
        self._checker = PermissionChecker(cluster, checker)
        self._marks = marks
        self._rules = Rules()
        """The user's ACL rules as of the last acknowledged change."""
        self._tokens = count()
        self._cluster = cluster

    def start(self) -> None:
        super().start()
        self._marks.boosted |= BOOSTED_POINTS
        self._host.spawn(self._administer())
        for use in (self._use_resp, self._use_resp, self._use_http, self._use_memcached):
            self._host.spawn(self._keep_using(use))
        self._host.spawn(self._keep_using(self._subscribe))
        self._host.spawn(self._keep_using(self._watch))

    # -- the administrator

    async def _administer(self) -> None:
        rng = self._random
        password = "password"
        while not self._stopped:
            number = len(self._checker.rules)
            roll = rng.random()
            password = f"password{number}" if roll < 0.15 else password
            selectors = [ModelSelector.random(rng, _DENIABLE) for _ in range(rng.choice((1, 1, 2)))]
            if (queues := self._rules.enabled and rng.random() < 0.4) and rng.random() < 0.7:
                selectors = [each.narrowed(rng) for each in self._rules.selectors]
            rules = Rules(number, roll < 0.93, password, selectors)
            self._checker.rules.append(rules)
            if self._rules.number and rng.random() < 0.1:
                rules = Rules()
            if queues:
                self._host.spawn(self._use_once(self._queue_writes))
                await self._host.think(STALL_S / 8)
            node = rng.choice(self._host.nodes)
            on_acknowledged = self._checker.begin_change(node, rules)
            if await self._send([rules.command()], node):
                on_acknowledged()
                self._rules = rules
            await self._host.think(rng.choice(CHANGE_INTERVALS_S) if self._rules.enabled else 0.1)

    async def _step(self) -> None:
        area = self._random.choice(AREAS)
        await self._send([("SET", f"{area}s", "v"), ("PUBLISH", f"{area}c", "v")])

    async def _send(self, commands: Sequence[tuple[str, ...]], node: str = "") -> bool:
        """Send commands as the default user, and return whether all have succeeded."""
        client = self._host.resp(node or self._random.choice(self._host.nodes))
        try:
            return Error not in map(type, await client.send(commands, TIMEOUT_S + 1.0))
        except Rejected, OutcomeUnknown:
            return False
        finally:
            await client.close()

    # -- requests

    async def _keep_using(self, use: Callable[[str, list[Any]], Awaitable[None]]) -> None:
        while not self._stopped:
            await self._pause()
            await self._use_once(use)

    async def _use_once(self, use: Callable[[str, list[Any]], Awaitable[None]]) -> None:
        """Call ``use`` with a random node, and close the connections that it lists."""
        opened: list[PipelinedConnection] = []
        with suppress(OSError, TimeoutError, OutcomeUnknown):
            if self._rules.enabled:
                await use(self._random.choice(self._host.nodes), opened)
        for connection in opened:
            connection.abort()

    async def _continues(self) -> bool:
        """Pause, and return whether to send another request on the same connection."""
        await self._pause()
        return not self._stopped and self._random.random() < 0.92

    def _request(self, template: str, commands: str, database: int = 0) -> _Request:
        """Fill in ``template``, mostly with permitted keys, so that a denial has one reason."""
        keys: list[tuple[str, str]] = []
        channel = ""

        def fill(match: re.Match[str]) -> str:
            nonlocal channel
            mode = match[1]
            names = [x + match[2] for x in self._random.sample(AREAS, len(AREAS))]
            if mode == "C":
                return (channel := names[0])
            if self._random.random() < 0.7:
                names.sort(key=lambda name: not self._rules.grants(Need(keys=[(mode, name)])))
            keys.append((mode, names[0] + "*" * ("prefix=<" in template)))
            return names[0]

        text = re.sub(r"<(\w*)>(\w+)", fill, template).replace("$", f"token{next(self._tokens)}x")
        keys += [("", "*")] * (commands in _ON_ALL_KEYS)
        databases = () if channel else (database, 1) if commands == "move" else (database,)
        needs = [Need(commands, keys, databases, channel)]
        if " " in commands:  # each command needs its own access mode
            modes = [(x, _MODES[x]) for x in commands.split()]
            needs = [Need(x, [(mode, key) for _, key in keys if mode], [0]) for x, mode in modes]
        return _Request(text, needs, (*text.encode().split(),))

    def _command(self, database: int, templates: Sequence[str] = _COMMANDS) -> _Request:
        template = self._random.choice(templates)
        return self._request(template, template.split()[0].lower(), database)

    def _check_names(self, node: str, since: float, need: Need, reply: object) -> None:
        """Check that ``reply`` reveals only the names of keys for which ``need`` is granted."""
        if names := NAME.findall(str(reply)):
            needs = [need._replace(keys=[(need.keys[0][0], name)]) for name in names]
            self._checker.check(node, since, needs, True, f"a reply with the keys {names}")

    # -- Redis

    def _script(self, database: int) -> _Request:
        """Return a script call that runs one command, whose keys it may not declare."""
        rng = self._random
        selected = rng.randrange(2) if rng.random() < 0.2 else None
        inner = self._command(database if selected is None else selected)
        outer = self._request(rng.choice(("1 <RW>s", "0")), "eval", database)
        needs = [outer.needs[0] if outer.needs[0].keys else Need("eval"), *inner.needs]
        needs += [] if selected is None else [Need("select", databases=[selected])]
        select = b"" if selected is None else b"%d" % selected
        args = (b"eval", _SCRIPT, *outer.args, select, *inner.args)
        return _Request(f"eval {outer.text} {select!r} {inner.text}", needs, args)

    def _check_reply(self, node: str, since: float, request: _Request, reply: Any) -> bool:
        """Check that a command was correctly permitted or denied. Return whether it succeeded."""
        denied = isinstance(reply, Error) and _DENIED.search(reply.text)
        if denied or not isinstance(reply, Error) or _EXECUTED.match(reply.text):
            self._checker.check(node, since, request.needs, not denied, request.text)
        for need in request.needs:
            if need.command in ("keys", "scan"):
                self._check_names(node, since, Need("", [("", "")], need.databases), reply)
        return not isinstance(reply, Error)

    async def _log_in(
        self, node: str, opened: list[Any], on_push: Callable[[list[Any]], None]
    ) -> PushConnection:
        opened.append(connection := await self._host.open(PushConnection(node, on_push), "resp"))
        password = self._rules.password or "password"
        since = self._host.time_s
        connection.send((b"HELLO", b"3", b"AUTH", USER.encode(), password.encode()))
        request = _Request("HELLO", [Need(password=password)])
        if not self._check_reply(node, since, request, await connection.reply()):
            raise OutcomeUnknown("the connection belongs to the default user")
        return connection

    async def _use_resp(self, node: str, opened: list[Any]) -> None:
        connection = await self._log_in(node, opened, lambda _: None)
        rng = self._random
        database = 0
        logged_in_at = self._host.time_s
        while await self._continues():
            roll = rng.random()
            since = self._host.time_s
            makers = rng.choices((self._command, self._script), k=rng.choice((2, 4, 6)))
            requests = [make(database) for make in makers]
            if roll < 0.2:
                await self._transact(connection, requests[:2])
                continue
            if roll < 0.45:
                requests = [self._command(database, _SIMPLE) for _ in requests]
            elif roll < 0.53:
                requests = [self._command(database, [f"BLPOP <RW>none {BLOCK_S}"])]
            elif roll < 0.6:
                requests = [self._request(f"SELECT {1 - database}", "select", 1 - database)]
            connection.send(*(each.args for each in requests))
            for request in requests:
                reply = await connection.reply()
                timed_out = request.args[0] == b"BLPOP" and isinstance(reply, Null)
                if self._check_reply(node, self._after_wait(since, timed_out), request, reply):
                    self._checker.check_connection(node, logged_in_at, since)
                    database = 1 - database if request.args[0] == b"SELECT" else database

    async def _queue_writes(self, node: str, opened: list[Any]) -> None:
        """Send a pipeline that waits to be proposed or to be applied. ACL changes continue."""
        connection = await self._log_in(node, opened, lambda _: None)
        since = self._host.time_s
        logged = self._random.random() < 0.4
        for server in self._cluster.nodes.values():
            for group, replica in server.replicas.items():
                if group != GROUP and logged:
                    server.stall(replica.raft, STALL_S)
                elif group != GROUP and replica.raft.is_leader:
                    server.pause_proposals(group, STALL_S)
        templates = ("SET <W>s $", "SET <W>t $", "SET <RW>q $ GET", "SETRANGE <W>r 0 $")
        requests = [self._command(0, templates) for _ in range(6)]
        connection.send(*(each.args for each in requests))
        for request in requests:
            if self._check_reply(node, since, request, reply := await connection.reply()):
                self._checker.check_queued(node, request.needs, request.text)
            elif reply.text.startswith(b"CLUSTERDOWN"):
                self._checker.on_denied(TOKEN.findall(request.text))

    def _after_wait(self, since: float, timed_out: bool) -> float:
        """Return when a blocking request needed its permissions: near its timeout, or ``since``."""
        waited_until = since + 0.9 * BLOCK_S
        return waited_until if timed_out and waited_until < self._host.time_s else since

    async def _transact(self, connection: PushConnection, requests: list[_Request]) -> None:
        """Send a transaction, and sometimes let the rules change before ``EXEC``."""
        node = connection.node
        since = self._host.time_s
        exec_ = (b"EXEC",)
        waits = self._random.random() < 0.5
        connection.send((b"MULTI",), *(each.args for each in requests), *[exec_] * (not waits))
        await connection.reply()
        for request in requests:
            if isinstance(reply := await connection.reply(), Error):
                self._check_reply(node, since, request, reply)
        if waits:
            await self._host.think(0.3)
            since = self._host.time_s
            connection.send(exec_)
        if isinstance(replies := await connection.reply(), list):
            for request, reply in zip(requests, replies, strict=True):
                self._check_reply(node, since, request, reply)
        elif isinstance(replies, Error) and b"previous errors" in replies.text:
            self._checker.on_denied(TOKEN.findall(str(requests)))

    async def _subscribe(self, node: str, opened: list[Any]) -> None:
        """Receive Pub/Sub messages, keyspace notifications and client tracking invalidations."""
        pinged_at = [self._host.time_s] * 2

        def on_push(push: list[Any]) -> None:
            if push[0] == b"message":
                self._checker.check(
                    node, pinged_at[-2], [Need(channel=push[1].decode())], True, push
                )
            else:
                databases = [0] * (push[0] == b"pmessage")  # an invalidation names no database
                self._check_names(node, pinged_at[-2], Need("", [("", "")], databases), push)

        connection = await self._log_in(node, opened, on_push)
        since = self._host.time_s
        request = self._command(0, ["SUBSCRIBE <C>c"])
        connection.send(request.args)
        self._check_reply(node, since, request, await connection.reply())
        await connection.execute(
            (b"PSUBSCRIBE", KEYSPACE_PATTERN.encode()),
            (b"CLIENT", b"TRACKING", b"ON", b"BCAST", b"PREFIX", PREFIX.encode()),
        )
        while await self._continues():
            sent_at = self._host.time_s
            await connection.execute((b"PING",))
            pinged_at.append(sent_at)

    # -- HTTP

    def _http_request(self) -> _Request:
        rng = self._random
        roll = rng.random()
        atomic = rng.choice(("true", "false"))
        if roll < 0.7:
            return self._request(*rng.choice(_HTTP))
        if roll < 0.85:
            parts = [self._request(*rng.choice(_BATCH)) for _ in range(3)]
            operations = ",".join(each.text for each in parts)
            text = f'POST /v1/batch {{"atomic":{atomic},"operations":[{operations}]}}'
        else:
            parts = [self._command(0, _SIMPLE) for _ in range(2 if atomic == "true" else 1)]
            commands = [each.text.split() for each in parts]
            body = {"atomic": True, "commands": commands} if atomic == "true" else commands[0]
            text = f"POST /v1/commands {json.dumps(body)}"
        return _Request(text, [need for each in parts for need in each.needs])

    async def _exchange(
        self, connection: PipelinedConnection, text: str, password: str, headers: str = ""
    ) -> Response:
        """Send the HTTP request ``text``, as the default user if ``password`` is empty."""
        method, target, body = (*text.split(" ", 2), "")[:3]
        if password:
            credentials = b64encode(f"{USER}:{password}".encode()).decode()
            headers += f"Authorization: Basic {credentials}\r\n"
        headers += "Content-Type: application/json\r\n" * body.startswith(("{", "["))
        headers += f"Content-Length: {len(body)}\r\n" * (method in ("PUT", "POST"))
        connection.write(f"{method} {target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}".encode())
        response: Response = await connection.reply()
        return response

    async def _use_http(self, node: str, opened: list[Any]) -> None:
        connection = PipelinedConnection(node, ResponseParser())
        opened.append(await self._host.open(connection, "http"))
        login = Need(password=self._rules.password or "password")
        while await self._continues():
            if self._random.random() < 0.1:
                await self._share_idempotency_key(connection, login.password)
            for _ in range(3):
                request = self._http_request()
                since = self._host.time_s
                status, _, body = await self._exchange(connection, request.text, login.password)
                check = partial(self._checker.check, node, request=request.text)
                if status in (401, 403):
                    check(since, [login] if status == 401 else request.needs, False)
                    if status == 401:
                        return
                elif (status < 300 or status == 404) and b"ermissions" not in body:
                    timed_out = "wait=" in request.text
                    check(self._after_wait(since, timed_out), [login, *request.needs], True)
                    if request.needs[0].command == "scan":
                        get = request.needs[-1].command == "get"
                        need = Need("get" * get, [("R" * get, "")], [0])
                        self._check_names(node, since, need, body)

    async def _share_idempotency_key(self, connection: PipelinedConnection, password: str) -> None:
        """Send the same request as two users. Each must be applied separately."""
        text = self._request("POST /v1/keys/<RW>n/incr", "incrby").text
        header = f"Idempotency-Key: shared{next(self._tokens)}\r\n"
        first, second = [await self._exchange(connection, text, x, header) for x in ("", password)]
        if (
            first.status == second.status == 200
            and first.headers[b"etag"] == second.headers[b"etag"]
        ):
            self._host.violation("result of another user returned", f"{text} on {connection.node}")

    async def _watch(self, node: str, opened: list[Any]) -> None:
        connection = PipelinedConnection(node, EventStreamParser())
        opened.append(await self._host.open(connection, "http"))
        area = self._random.choice(AREAS)
        scope = self._random.choice((f"prefix={PREFIX}", f"prefix={area}", f"key={area}s"))
        password = self._rules.password or "password"
        connection.write(
            f"GET /v1/watch?{scope} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n"
            f"Authorization: Bearer {USER}:{password}\r\n\r\n".encode()
        )
        async with asyncio.timeout(2.0):
            while not self._stopped:
                for change in (await connection.reply()).changes.items():
                    if since := self._checker.written_at.get(change):
                        self._check_names(node, since, Need("get", [("R", "")], [0]), change)

    # -- memcached

    async def _use_memcached(self, node: str, opened: list[Any]) -> None:
        connection = PipelinedConnection(node, ReplyReader())
        opened.append(await self._host.open(connection, "memcached"))
        credentials = f"\0{USER}\0{self._rules.password}".encode()
        connection.write(Frame(_SASL, b"PLAIN", value=credentials).encode())
        if (await connection.reply()).status:
            return
        logged_in_at = self._host.time_s
        while await self._continues():
            requests = []
            since = self._host.time_s
            for template, command, opcode, extras in self._random.sample(_MEMCACHED, 2):
                requests.append(request := self._request(template, command))
                key, *value = request.args
                connection.write(Frame(opcode, key, extras, b"".join(value)).encode())
            for request in requests:
                if (status := (await connection.reply()).status) <= _AUTH_ERROR:
                    permitted = status != _AUTH_ERROR
                    text = f"memcached {request.text}"
                    self._checker.check(node, since, request.needs, permitted, text)
                    if permitted:
                        self._checker.check_connection(node, logged_in_at, since)
