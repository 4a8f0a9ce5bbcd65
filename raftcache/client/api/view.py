"""The internal side of a namespace, which its methods, locks, transactions and watches share."""

import binascii
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from io import BytesIO
from typing import (
    Any,
    Final,
)

from raftcache.client.api.codecs import Codec, CodecLike, Compressing, to_bytes, to_codec
from raftcache.client.api.wire import (
    IF_EXISTS,
    Entry,
    Key,
    entry_of,
    get_many_request,
    if_match,
    key_request,
    quote,
    split,
    version_of,
)
from raftcache.client.errors import (
    Conflict,
    InvalidRequest,
    OutcomeUnknown,
    make_retryable,
)
from raftcache.client.options import Duration, milliseconds
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Response
from raftcache.client.transport.drivers import Driver, back_off
lazy from raftcache.client.near.cache import Copy, NearCache

CONFLICT_INTERVAL_FACTOR: Final = 20
"""Limits the delay after a conflict to this multiple of the failed commit's duration.

Commits across groups wait in one queue, where each success dooms the rest. That queue shortens
only if the delay exceeds the wait in it.
"""
MIN_CONFLICT_INTERVAL_S: Final = 0.05
MAX_CONFLICT_INTERVAL_S: Final = 0.5
"""The range of that limit."""
MIN_CONFLICT_ATTEMPTS: Final = 3
"""Attempts that an update or a transaction gets even if they outlast the timeout."""


class KeyView[V]:
    """The keys with a prefix, codec and default TTL, as reached through one driver."""

    def __init__(self, dispatcher: Dispatcher, driver: Driver) -> None:
        self.dispatcher = dispatcher
        self.driver = driver
        self.prefix = b""
        self.codec: Codec[V] | None = None
        self.format: tuple[Any, bool | None] = None, None
        """The arguments ``codec`` and ``compress``, which ``codec`` combines."""
        self.ttl_ms = 0
        self.is_optional = False
        self.near = None if dispatcher.near is None else dispatcher.near.cache
        self.counters = dispatcher.counters

    def narrow(
        self,
        prefix: Key = "",
        codec: CodecLike[Any] | None = None,
        ttl: Duration | None = None,
        compress: bool | None = None,
    ) -> KeyView[Any]:
        """Return a view within this one. The arguments are those of ``Namespace.namespace``."""
        child: KeyView[Any] = KeyView(self.dispatcher, self.driver)
        child.prefix = self.prefix + to_bytes(prefix, "prefix")
        inner = self.format[0] if codec is None else to_codec(codec)
        compress = self.format[1] if compress is None else compress
        child.format = inner, compress
        child.codec = inner if compress is None else Compressing(inner, compress)
        child.ttl_ms = self.milliseconds(ttl)
        child.is_optional = self.is_optional
        return child

    def using(self, driver: Driver) -> KeyView[V]:
        """Return a copy that uses another driver (blocking or asyncio)."""
        other = self.narrow()
        other.driver = driver
        return other

    def optional(self) -> KeyView[V]:
        """Return a copy whose requests are optional (see ``dispatcher``)."""
        other = self.narrow()
        other.is_optional = True
        return other

    def name(self, key: Key) -> bytes:
        """Return the full name of ``key``, including the namespace's prefix."""
        if type(key) is str and key.isascii() and key:
            return self.prefix + key.encode()
        if not (name := self.prefix + to_bytes(key, "key")):
            raise InvalidRequest("The key must not be empty.")
        return name

    def names(self, keys: Collection[Any]) -> list[bytes]:
        """Like ``name`` for each key, but without a call for each if all are valid text."""
        try:
            names = [*map(self.prefix.__add__, map(str.encode, keys))]
        except TypeError, UnicodeEncodeError:
            return [*map(self.name, keys)]
        return names if all(names) else [*map(self.name, keys)]

    def key(self, name: bytes) -> str:
        """Return the key relative to this namespace, given its full name in the cluster."""
        return name[len(self.prefix) :].decode("utf-8", "surrogateescape")

    def encode(self, value: Any) -> bytes:
        data = value if self.codec is None else self.codec.dumps(value)
        return data if type(data) is bytes else to_bytes(data, "value")

    def encode_all(self, values: Collection[Any]) -> Collection[bytes]:
        if self.codec is None and {*map(type, values)} == {bytes}:
            return values
        return [*map(self.encode, values)]

    def decode(self, data: bytes) -> V:
        return data if self.codec is None else self.codec.loads(data)  # type: ignore[return-value]

    def milliseconds(self, ttl: Duration | None) -> int:
        """Return ``ttl`` or the namespace's default in milliseconds, or 0 for no expiration."""
        return self.ttl_ms if ttl is None else milliseconds(ttl)

    def send(self, request: Request) -> Coroutine[Any, Any, Response]:
        if self.is_optional:
            return self.dispatcher.send_optional(self.driver, request)
        return self.dispatcher.send(self.driver, request)

    async def read(self, name: bytes, *, counts: bool = True) -> Entry[bytes] | None:
        """Read a key linearizably. The result may come from the near cache."""
        holder = None
        if (listener := self.dispatcher.near) is not None:
            self.dispatcher.process()  # detects a fork
            near = listener.cache
            if (found := near.get(name)) is not None:
                if found.value is None:
                    self.counters.misses += counts
                    return None
                self.counters.near_hits += counts
                ttl = found.ttl and max(0.0, found.ttl - (near.now() - found.read_at))
                return Entry(found.value, found.version, ttl)
            holder = await listener.holder_for(self.driver, name)
        if holder is None:
            entry = entry_of(await self.send(key_request(Retry.READ, b"GET", name)))
        else:
            entry = await self._read_with_lease(near, holder, name)
        if counts:
            self.counters.count_reads(1, entry is not None)
        return entry

    async def get(self, name: bytes, default: Any) -> Any:
        """Return the decoded value of a key that the near cache has not served, or ``default``."""
        near = self.near
        if near is not None and (near.holder is None or name.startswith(near.prefixes)):
            entry = await self.read(name)
            return default if entry is None else self.decode(entry.value)
        response = await self.send(key_request(Retry.READ, b"GET", name))
        if response.status == 404:
            self.counters.misses += 1
            return default
        if b"ETag" not in response.fields:
            version_of(response)  # rejects the response of another server
        self.counters.remote_hits += 1
        return response.body if self.codec is None else self.codec.loads(response.body)

    async def _read_with_lease(
        self, near: NearCache, holder: str, name: bytes
    ) -> Entry[bytes] | None:
        """Read a key from its leader, and keep a copy in the near cache if the leader allows it."""
        request = key_request(Retry.READ, b"GET", name, b"?holder=" + quote(holder.encode()))
        read = near.begin_read(name)
        grant = None
        try:
            response = await self.send(request)
            if (entry := entry_of(response)) is not None:
                read.value, read.version, read.ttl = entry
            grant = response.headers.get(b"raftcache-lease")
            return entry
        finally:
            near.end_read(read, grant)

    async def wait_for_change(
        self, name: bytes, version: int, wait: float, timeout: float | None = None
    ) -> Response:
        """Read a key once it no longer has ``version`` (0: missing), or after ``wait`` seconds."""
        headers = b'If-None-Match: "%d"\r\n' % version if version else b""
        query = b"?wait=%dms" % max(1, wait * 1000)
        request = key_request(Retry.READ, b"GET", name, query, headers).named("wait")
        request.wait = wait
        request.needs_call = True
        request.timeout = timeout
        return await self.send(request)

    async def resumable[T](self, steps: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Execute ``steps``, and make ``OutcomeUnknown.retry`` execute them again.

        ``steps`` must send the same ``Request`` objects each time, which keep their idempotency
        keys and responses.
        """
        try:
            return await steps()
        except OutcomeUnknown as error:
            self._offer_retry(error, partial(self.resumable, steps))
            raise

    async def write[T](self, request: Request, parse: Callable[[Response], T]) -> T:
        """Like ``resumable``, for a single request."""
        try:
            return parse(await self.send(request))
        except OutcomeUnknown as error:
            self._offer_retry(error, partial(self.write, request, parse))
            raise

    def _offer_retry(
        self, error: OutcomeUnknown, resume: Callable[[], Coroutine[Any, Any, Any]]
    ) -> None:
        process = self.dispatcher.process()

        def retry() -> Any:
            if self.dispatcher.process() is not process:
                raise OutcomeUnknown("A write can be retried only in the process that sent it.")
            return self.driver.expose(resume())

        make_retryable(error, retry)

    async def handle_conflict(
        self,
        operation: str,
        conflict: Conflict,
        attempts: int,
        started_at: float,
        commit_s: float = 0.0,
    ) -> None:
        """Wait before the next attempt of a conflict loop, or raise ``conflict`` to end it."""
        elapsed_s = self.driver.monotonic() - started_at
        if attempts >= MIN_CONFLICT_ATTEMPTS and elapsed_s >= self.dispatcher.timeout:
            conflict.args = (
                f"The {operation} conflicted with other writes {attempts} times in"
                f" {elapsed_s:.1f} s. Nothing was applied. Retry later, raise the client's"
                " timeout, or use incr or a lock.",
            )
            raise conflict
        interval_s = max(CONFLICT_INTERVAL_FACTOR * commit_s, MIN_CONFLICT_INTERVAL_S)
        await back_off(self.driver, attempts, min(interval_s, MAX_CONFLICT_INTERVAL_S))

    def put_request(self, name: bytes, data: bytes, ttl_ms: int, headers: bytes) -> Request:
        query = b"?ttl=%dms" % ttl_ms if ttl_ms else b""
        return key_request(Retry.WITH_KEY, b"PUT", name, query, headers, data)

    def set_request(
        self,
        key: Key,
        value: Any,
        ttl: Duration | None,
        if_version: int | None,
        if_exists: bool,
        keep_ttl: bool,
    ) -> Request:
        if type(value) is not bytes or self.codec is not None:
            value = self.encode(value)
        ttl_ms = self.ttl_ms if ttl is None else milliseconds(ttl)
        headers = b"" if if_version is None else if_match(if_version)
        if if_exists:
            if if_version == 0:
                raise InvalidRequest("if_exists cannot be combined with if_version=0.")
            headers = headers or IF_EXISTS
        if not keep_ttl:
            return self.put_request(self.name(key), value, ttl_ms, headers)
        if ttl is not None:
            raise InvalidRequest("keep_ttl cannot be combined with ttl.")
        return key_request(
            Retry.WITH_KEY, b"PUT", self.name(key), b"?keep_ttl=true", headers, value
        )

    async def list_page(self, prefix: Key, cursor: str) -> tuple[list[str], str | None]:
        """Return one page of a listing, and the cursor of the next page or None."""
        names = self.prefix + to_bytes(prefix, "prefix")
        target = b"/v1/keys?limit=1000&prefix=%b&cursor=%b" % (quote(names), cursor.encode())
        request = Request(Retry.READ, b"GET", target)
        request.is_slow = request.needs_call = True
        request.operation = "keys"
        page = (await self.send(request)).json()
        found = [*map(str.encode, page["keys"]), *map(binascii.a2b_base64, page["keys_base64"])]
        return [*map(self.key, sorted(found))], page["cursor"]

    async def read_many(self, unread: list[bytes]) -> tuple[dict[bytes, bytes], int]:
        """Return the values of the keys that exist, and how many came from the near cache."""
        found: dict[bytes, bytes] = {}
        if (listener := self.dispatcher.near) is not None:
            self.dispatcher.process()  # detects a fork
            copies = {name: listener.cache.get(name) for name in unread}
            unread = [name for name, each in copies.items() if each is None]
            found = {
                x.key: x.value for x in copies.values() if x is not None and x.value is not None
            }
        near_hits = len(found)
        while unread:
            names, unread = unread, []
            for part in split(names):
                unread += await self._read_batch(names[part], found)
        return found, near_hits

    async def _read_batch(self, names: list[bytes], found: dict[bytes, bytes]) -> list[bytes]:
        """Add values to ``found``, and return the keys that did not fit into the response."""
        near = holder = None
        if (listener := self.dispatcher.near) is not None:
            holder = await listener.holder_for(self.driver, *names)
            near = listener.cache if holder else None
        reads = [*map(near.begin_read, names)] if near else []
        grants: dict[Copy, bytes] = {}
        try:
            body = BytesIO((await self.send(get_many_request(names, holder))).body)
            head = Response(200, {}, body.readline()).json()
            omitted = []
            for name, length in zip(names, head["lengths"], strict=True):
                if length == -1:
                    omitted.append(name)
                elif length is not None:
                    found[name] = body.read(length)
            for read, lease in zip(reads, head["leases"], strict=True) if reads else ():
                if lease is not None:
                    grant, read.version, ttl_ms = lease
                    read.value = found.get(read.key)
                    read.ttl = None if ttl_ms < 0 else ttl_ms / 1000
                    grants[read] = grant.encode()
            return omitted
        finally:
            if near:
                for read in reads:
                    near.end_read(read, grants.get(read))
