"""One cached read.

A result is stored with the versions of the tables and explicit keys that it depends on. It is valid
on any connection that sees the same versions, so the cache's contents need no invalidation.
``docs/concepts/table-versions.md`` has the proof. The refresh lease only prevents stampedes.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftcache.client import AsyncNamespace, Conflict, Uncached
from raftcache.client.api.codecs import ModelCodec
from raftcache.client.api.introspection import is_faithful
from raftcache.client.options import Duration
from raftcache.client.stats import Counters
from raftcache.client.transport.drivers import propagate_interruption
from raftcache.postgres.connections import Database
from raftcache.postgres.loads import Load, is_nested
from raftcache.postgres.outcomes import UNDECODABLE, UNENCODABLE, Function, Miss
from raftcache.postgres.schema import key_tag, numbers, texts

FORMAT: Final = 2
"""The version of the stored form. It is part of the key."""
SLOW_S: Final = 0.025
"""A faster function takes no refresh lease, which would cost more than it saves."""
MAX_PREDICTED_TABLES: Final = 32
_SETTINGS: Final = ("search_path", "row_security", "timezone")
_POLICY_SETTING: Final = re.compile(r"current_setting\('([^']+)'")
_IS_INSTALLED: Final = "has_schema_privilege(to_regnamespace('raftcache'), 'USAGE')"
_CACHE_FAILED: Final = "the cache is unavailable or rejected the request"
_NO_RESULT: Final = object()


@dataclass
class Options:
    """The arguments of ``PostgresCache``."""

    values: AsyncNamespace[Any]
    lease: Duration
    release: str
    settings: list[str] | None
    strict: bool
    address: str | None = None
    enabled: bool = True
    installed: set[str] = field(default_factory=set)
    """The addresses that had the schema. Others are probed, to keep errors out of their logs."""


class Read:
    """Calls ``load`` at most once. A step that fails only sets the reason of the miss."""

    def __init__(
        self,
        options: Options,
        function: Function,
        database: Database,
        key: bytes,
        load: Callable[..., Any],
        explicit_keys: set[bytes],
        ttl: Duration | None,
    ) -> None:
        self._options, self._function, self._database = options, function, database
        self._key, self._load, self._explicit_keys = key, load, explicit_keys
        self._key_tags = {*map(key_tag, explicit_keys)}
        self._values, self._driver = options.values, database.driver
        self._cache = AsyncNamespace[bytes](self._values._dispatcher, self._driver)._optional()
        self._cache._ttl_ms = self._values._milliseconds(ttl)
        self._cache._counters = Counters()  # the client's own counters get one count per call
        self._status: dict[str, Any] = {}
        self._name = b""
        self._outdated_version = 0
        self._needs_lease = function.needs_lease
        self._miss = Miss("no stored result", logging.DEBUG)
        self._result: Any = _NO_RESULT
        self._has_loaded, self._load_s = False, 0.0

    async def get(self) -> Any:
        return await self._values._dispatcher.traced("cached query", self._get, self._outcome)

    def _outcome(self) -> dict[str, object]:
        reason = {"raftcache.miss.reason": self._miss.reason} if self._has_loaded else {}
        return {"raftcache.hit": not self._has_loaded, **reason}

    async def _get(self) -> Any:
        started_at = self._driver.monotonic()
        await self._database.connect()
        if is_nested(self._explicit_keys) or not self._options.enabled:
            await self._call()
            return self._result
        await self._look_up()
        # A writer must not wait for a lease, whose holder may be waiting for the writer's locks.
        if self._is_pending() and self._needs_lease and not self._status["has_written"]:
            await self._fill_with_lease()
        if self._is_pending():
            await self._fill()
        if self._result is _NO_RESULT:
            await self._call()
        self._count(self._driver.monotonic() - started_at)
        return self._result

    def _may_store(self) -> bool:
        return self._miss.level == logging.DEBUG

    def _is_pending(self) -> bool:
        return self._result is _NO_RESULT and self._may_store()

    def _refuse(self, reason: str | None, error: Exception | None = None) -> None:
        if reason and self._may_store():
            self._miss = Miss(reason, error=error)

    @contextlib.contextmanager
    def _attempt(self, reason: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            propagate_interruption(error)
            self._refuse(reason, error)

    async def _select(self, expression: str) -> Any:
        with self._attempt("the query for the versions failed"):
            return await self._database.select(expression, savepoint=True)
        self._options.installed.discard(self._database.address())
        return None

    async def _update_status(self, function: str, tables: Iterable[str] = ()) -> None:
        tags = numbers({*tables, *self._key_tags})
        settings = texts([*_SETTINGS, *(self._options.settings or ())])
        scope = self._status.get("scope")
        self._status = await self._select(f"raftcache.{function}({tags}, {settings})") or {}
        self._refuse(self._status.get("problem"))
        if self._may_store() and scope and scope != self._status["scope"]:
            self._miss = Miss("the installation, the role or a setting changed", logging.INFO)

    # -- hits

    async def _look_up(self) -> None:
        options, database = self._options, self._database
        if problem := database.problem():
            self._refuse(problem)
            return
        if (address := database.address()) not in options.installed:
            if not await self._select(_IS_INSTALLED):
                self._refuse("the schema raftcache is missing or inaccessible; run install")
                return
            options.installed.add(address)
        await self._update_status("status", self._function.tables)
        if not self._may_store():
            return
        tenant = options.address or address, database.schemas(), self._status["scope"]
        form = FORMAT, options.release, options.settings, sorted(self._explicit_keys)
        digest = hashlib.sha256(repr((tenant, form)).encode()).hexdigest()
        self._name = b"%b:%b" % (self._key, digest[:32].encode())
        with self._attempt(_CACHE_FAILED):
            if entry := await self._cache.entry(self._name):
                self._outdated_version = entry.version
                await self._accept(entry.value)

    async def _accept(self, stored: bytes) -> None:
        """Use a stored result if the connection sees the same versions."""
        try:
            header, _, data = stored.partition(b"\n")
            versions, names, self._needs_lease = json.loads(header)
            if not versions.keys() <= self._status["versions"].keys():
                await self._update_status("status", names)
                self._predict(names)
            if not self._may_store():
                return
            if changed := [x for x in versions if versions[x] != self._status["versions"][x]]:
                self._miss = Miss(f"changed: {_describe(changed, names)}", logging.DEBUG)
            else:
                self._result = self._values._decode(data)
        except Exception as error:
            propagate_interruption(error)
            self._miss = Miss(UNDECODABLE, logging.DEBUG, error)

    def _predict(self, tables: Iterable[str]) -> None:
        both = self._function.tables.union(tables)
        self._function.tables = both if len(both) <= MAX_PREDICTED_TABLES else {*tables}

    # -- misses

    async def _fill_with_lease(self) -> None:
        failure = None

        async def fill() -> Uncached[None]:
            nonlocal failure
            try:
                await self._fill()  # stores the result, even if the lease has expired
            except Exception as error:
                failure = error
            return Uncached(None)

        with self._attempt(_CACHE_FAILED):
            if self._outdated_version:  # a node grants the lease only for a missing key
                with contextlib.suppress(Conflict):
                    await self._cache.delete(self._name, if_version=self._outdated_version)
            stored = await self._cache.get_or_compute(
                self._name, lambda: self._driver.expose(fill()), lease=self._options.lease
            )
            if stored is not None:
                self._status["versions"] = {}  # the other caller may have seen newer ones
                await self._accept(stored)
        if failure:
            raise failure

    async def _fill(self) -> None:
        data = await self._observe_call()
        if self._may_store():
            relations = self._status["relations"]
            names = {tag: each["name"] for tag, each in relations.items()}
            self._miss = self._obstacle(relations, names) or self._miss
        if self._may_store():
            self._predict(names)
            header = json.dumps([self._status["versions"], names, self._load_s >= SLOW_S])
            with self._attempt(_CACHE_FAILED):
                await self._cache.set(self._name, b"%b\n%b" % (header.encode(), data))
        # Nobody should wait for a function whose results are not stored.
        function, is_overtaken = self._function, bool(self._status.get("changed"))
        is_futile = self._miss.level == logging.WARNING or (is_overtaken and function.was_overtaken)
        function.needs_lease = self._load_s >= SLOW_S and not is_futile
        function.was_overtaken = is_overtaken

    async def _observe_call(self) -> bytes:
        load = Load(self._database, self._explicit_keys)
        async with load.transaction():
            self._refuse(load.obstacle)
            if self._may_store():
                await self._select(f"raftcache.begin_load({load.owns_transaction})")
            if not self._may_store():
                return b""
            try:
                with load.running():
                    return await self._call()
            finally:
                self._refuse(load.obstacle)
                if self._database.is_idle():  # the caller would not end a new transaction
                    self._refuse("the function ended the transaction")
                else:
                    await self._update_status("end_load")  # also restores a setting

    def _obstacle(self, relations: dict[str, Any], names: dict[str, str]) -> Miss | None:
        """Return why the result of a function that has used these relations must not be stored."""
        tables = [x for x in relations if not relations[x]["is_view"]]
        unlisted = [x for x in tables if not (relations[x]["is_listed"] or self._explicit_keys)]
        temporary = [x for x in relations if relations[x]["is_temporary"]]
        secured = [x for x in tables if not self._key_covers(relations[x]["policies"])]
        written = [x for x in tables if relations[x]["is_written"]]
        written += [x for x, version in self._status["versions"].items() if version is None]
        for reason, tags, level in [
            ("temporary tables", temporary, logging.WARNING),
            ("unlisted tables", unlisted, logging.WARNING),
            ("row-level security needs its settings in the key", secured, logging.WARNING),
            ("written or locked by the transaction", written, logging.INFO),
            ("changed during the call", self._status["changed"], logging.INFO),
        ]:
            if tags:
                return Miss(f"{reason}: {_describe(tags, names)}", level)
        return None if tables else Miss("the function read no table")

    def _key_covers(self, policies: list[str | None] | None) -> bool:
        if policies is None or (named := self._options.settings) is None:
            return policies is None
        used = _POLICY_SETTING.findall(" ".join(filter(None, policies)).lower())
        return {*used} <= {*_SETTINGS, *named}

    async def _call(self) -> bytes:
        """Run the function, and return its encoded result. Encoding evaluates a lazy result."""
        self._has_loaded, started_at, data = True, self._driver.monotonic(), b""
        async with self._database.argument() as argument:
            self._result = await self._database.call(self._load, argument)
            try:
                data = self._values._encode(self._result)
                decoded, codec = self._values._decode(data), self._values._format[0]
                if isinstance(codec, ModelCodec) and not is_faithful(self._result, decoded):
                    self._refuse("the result does not survive the codec")
                else:
                    self._result = decoded
            except self._database.errors:
                raise
            except Exception as error:
                propagate_interruption(error)
                self._refuse(UNENCODABLE, error)
        self._load_s = self._driver.monotonic() - started_at
        return data

    def _count(self, seconds: float) -> None:
        if self._has_loaded:
            self._values._counters.misses += 1
            self._function.count_miss(
                self._miss, seconds, self._load_s, strict=self._options.strict
            )
        else:
            self._values._counters.count_reads(1, 1, bool(self._cache._counters.near_hits))
            self._function.count_hit(seconds)


def _describe(tags: Iterable[str], names: dict[str, str]) -> str:
    return ", ".join(sorted({names.get(tag, "an explicit key") for tag in tags}))


def setting_names(settings: Iterable[str] | None) -> list[str] | None:
    if isinstance(settings, str):
        raise TypeError(f"The settings must be a list of names, such as [{settings!r}].")
    return None if settings is None else sorted(map(str.lower, settings))
