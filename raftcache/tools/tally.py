"""The workload of the demos, and its tally of acknowledged writes, lost writes and stale reads.

Each key has one writer, which makes every write conditional on the version of the previous one.
A write therefore verifies its predecessor, and a write that has timed out cannot overwrite a later
one. After each write, the key is read through some node, even one that is paused or cut off.

- A write is *lost* if the next write finds an older version or no key. A higher version is no loss:
  it comes from a write with an unknown outcome, or from another client. The exception is the
  value of an earlier attempt at the acknowledged write, since only one of them can have applied.
- A read is *stale* if it misses an acknowledged write that is not lost.
- A missing key is neither if a watch stream has reported a flush, or a removal that was no
  eviction. The stream does not give the cause, so the usage report must show that the keys are
  protected and that none was evicted in the last minute.
- A *pause* is the time that a write took, including its retries on other nodes. An attempt on a
  frozen node adds ``WRITE_TIMEOUT_S``, even if the others could have served it.

The Python client is not used, because it retries and avoids the nodes that are worth checking.
``python -m raftcache.tools.tally`` runs the workload against ``RAFTCACHE_URLS``, for Compose.
"""

import asyncio
import itertools
import json
import math
import random
import signal
import ssl
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

import aiohttp

from raftcache.common.terminal import echo
from raftcache.tools import http_client
from raftcache.tools.formatting import format_list, pluralize

PREFIX: Final = "demo:"
KEYS: Final = tuple(f"{PREFIX}{number}" for number in range(8))
WRITE_INTERVAL_S: Final = 0.2
WRITE_TIMEOUT_S: Final = 0.5
"""A paused node delays a write for this long, so it should not exceed a failover by much."""
RETRY_INTERVAL_S: Final = 0.02
STATUS_INTERVAL_S: Final = 0.5
STATUS_TIMEOUT_S: Final = 2.0
READ_TIMEOUT_S: Final = 5.0
REPORTED_PAUSE_S: Final = 2.0
REPORTED_STALL_S: Final = 5.0
PRINT_INTERVAL_S: Final = 10.0
_REQUEST_ERRORS: Final = (aiohttp.ClientError, TimeoutError)


@dataclass(slots=True)
class Tally:
    acknowledged: int = 0
    lost: int = 0
    stale: int = 0
    longest_pause_s: float = 0.0

    def __str__(self) -> str:
        pause_s = self.longest_pause_s
        pause = f"{1000 * pause_s:.0f} ms" if pause_s < 1 else f"{pause_s:.1f} s"
        return (
            f"{self.acknowledged:,} writes acknowledged, {self.lost:,} lost,"
            f" {pluralize(self.stale, 'stale read')}, longest pause {pause}"
        )


@dataclass(slots=True)
class Member:
    """A node, and what it last reported about itself."""

    url: str
    state: str = "unknown"
    """``ready``, ``not ready`` or ``unreachable`` after the first status request."""
    leads: tuple[int, ...] = ()
    takes_writes: bool = False
    """Whether it has been ready since a write to it last failed."""


@dataclass(slots=True)
class _Key:
    name: str
    version: int = 0
    """The latest version that a write has created or found, or 0 if the key is missing."""
    written_at: float = 0.0
    """When that write was sent."""
    removed_at: float = -math.inf
    """When the watch stream last reported a removal."""
    was_flushed: bool = False
    """Whether that removal was a flush."""
    failed: int = 0
    """Number of attempts without a definite result since the last one with."""
    overtaken: range = range(0)
    """The numbers of the failed attempts that directly preceded the latest acknowledged write."""
    results: int = 0
    """Number of writes with a definite result."""
    losses: int = 0
    pause_s: float = 0.0


class Observer:
    """Follows the members of the cluster at ``urls``, and passes events to ``report``."""

    def __init__(
        self, urls: Sequence[str], context: ssl.SSLContext | None, report: Callable[[str], None]
    ) -> None:
        self.members: dict[str, Member] = {}
        self.tally = Tally()
        self._urls = urls
        self._context = context
        self._report = report
        self._listed: set[str] = set()
        """The members according to the latest status of a ready node."""
        self._keys = {name: _Key(name) for name in KEYS}
        self._progress = 0
        """Number of times that the watch stream has been up to date."""
        self._watch_error = "no response"
        self._is_failing = self._is_stalled = False

    async def run(self, *, workload: bool) -> None:
        """Run until canceled."""
        connector = aiohttp.TCPConnector(ssl=self._context or True, limit=0, ttl_dns_cache=1)
        self._session = aiohttp.ClientSession(
            connector=connector,
            headers=http_client.auth_headers(),
            timeout=aiohttp.ClientTimeout(sock_connect=STATUS_TIMEOUT_S, sock_read=READ_TIMEOUT_S),
        )
        async with self._session, asyncio.TaskGroup() as self._tasks:
            await self._discover()
            if workload:
                self._spawn(self._watch())
                await self._catch_up(1)
                for key in self._keys.values():
                    self._spawn(self._write_forever(key))
                    await asyncio.sleep(WRITE_INTERVAL_S / len(KEYS))

    def _spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        self._tasks.create_task(coroutine)

    async def _request(
        self, method: str, url: str, timeout_s: float, **options: Any
    ) -> http_client.HttpResponse:
        """Return the response, or one with status 0 if there is none."""
        try:
            async with asyncio.timeout(timeout_s):
                reply = await self._session.request(method, url, **options)
                return http_client.HttpResponse(
                    url, reply.status, reply.headers, await reply.read()
                )
        except _REQUEST_ERRORS:
            return http_client.HttpResponse(url, 0, {}, b'{"detail": "no response"}')

    # -- members

    async def _discover(self) -> None:
        for attempt, url in enumerate(itertools.cycle(self._urls)):
            response = await self._request("GET", f"{url}/v1/cluster", STATUS_TIMEOUT_S)
            if response.status == 200:
                self._update_members(response.json, url)
                return
            if attempt == len(self._urls):
                self._report(f"Waiting for {url}: {response.detail}")
            await asyncio.sleep(STATUS_INTERVAL_S)

    def _update_members(self, status: Any, source_url: str) -> None:
        self._listed = {each["id"] for each in status["members"]}
        for each in status["members"]:
            url = http_client.member_url(each, source_url)
            if each["id"] not in self.members:
                self.members[each["id"]] = Member(url)
                self._spawn(self._follow(each["id"]))
            elif each["connected"]:
                self.members[each["id"]].url = url

    async def _follow(self, name: str) -> None:
        """Poll a member until it has been removed from the cluster."""
        member = self.members[name]
        while name in self._listed or member.state == "ready":
            response = await self._request("GET", f"{member.url}/v1/cluster", STATUS_TIMEOUT_S)
            state = "unreachable"
            reason = None
            leads = tuple[int, ...]()
            if response.status == 200:
                status = response.json
                state = "ready" if status["ready"] else "not ready"
                reason = status["not_ready_reason"]
                leads = tuple(x["id"] for x in status["groups"] if x["role"] == "leader")
                if status["ready"]:
                    self._update_members(status, member.url)
            if state != member.state:
                self._report(f"{name} is {state}" + (f": {reason}" if reason else ""))
            if {*leads} - {*member.leads}:
                self._report(f"{name} leads group{'s' * (len(leads) > 1)} {format_list(leads)}")
            member.state = state
            member.leads = leads
            member.takes_writes = state == "ready"
            await asyncio.sleep(STATUS_INTERVAL_S)
        del self.members[name]
        self._report(f"{name} has left the cluster")

    def _pick(self) -> Member:
        members = [*self.members.values()]
        return random.choice([x for x in members if x.takes_writes] or members)

    # -- workload

    async def _write_forever(self, key: _Key) -> None:
        for number in itertools.count(1):
            member = self._pick()
            sent_at = time.monotonic()
            condition = {"If-Match": f'"{key.version}"'} if key.version else {"If-None-Match": "*"}
            url = f"{member.url}/v1/keys/{key.name}"
            response = await self._request(
                "PUT", url, WRITE_TIMEOUT_S, data=_value(number), headers=condition
            )
            # The limit excludes the time for which this process was suspended.
            key.pause_s += min(time.monotonic() - sent_at, WRITE_TIMEOUT_S)
            self.tally.longest_pause_s = max(self.tally.longest_pause_s, key.pause_s)
            is_definite = response.status in (200, 201, 412)
            key.pause_s = 0.0 if is_definite else key.pause_s + RETRY_INTERVAL_S
            self._report_pause(response)
            if is_definite:
                await self._record(key, number, response, sent_at)
                self._spawn(self._read(key, key.version, sent_at, key.losses))
                await asyncio.sleep(WRITE_INTERVAL_S)
            else:
                member.takes_writes = False
                key.failed += 1
                await asyncio.sleep(RETRY_INTERVAL_S)

    def _report_pause(self, response: http_client.HttpResponse) -> None:
        is_failing = any(key.pause_s > REPORTED_PAUSE_S for key in self._keys.values())
        if is_failing != self._is_failing:
            self._report(f"Writes fail: {response.detail}" if is_failing else "Writes have resumed")
        self._is_failing = is_failing

    async def _record(
        self, key: _Key, number: int, response: http_client.HttpResponse, sent_at: float
    ) -> None:
        if response.status == 412:
            version = response.json.get("version", 0)
        else:
            version = _version(response)
            key.overtaken = range(number - key.failed, number)
            self.tally.acknowledged += 1
        if version < key.version or (
            response.status == 412 and await self._has_older_value(key, response.url, version)
        ):
            if not version and await self._is_explained(key, key.written_at):
                self._report(f"{key.name} was deleted, flushed or expired, which is not a loss")
            else:
                key.losses += 1
                self.tally.lost += 1
                self._report(f"LOST WRITE: {key.name} {_describe(version)}")
        key.version = version
        key.written_at = sent_at
        key.failed = 0
        key.results += 1

    async def _has_older_value(self, key: _Key, url: str, version: int) -> bool:
        found = await self._request("GET", url, WRITE_TIMEOUT_S)
        return found.body in map(_value, key.overtaken) and _version(found) == version

    async def _read(self, key: _Key, expected: int, written_at: float, losses: int) -> None:
        name, member = random.choice([*self.members.items()])
        response = await self._request("GET", f"{member.url}/v1/keys/{key.name}", READ_TIMEOUT_S)
        if response.status not in (200, 404) or (version := _version(response)) >= expected:
            return
        if not version and await self._is_explained(key, written_at):
            return
        verified = key.results + 2  # the next result may be of a write that preceded the read
        while key.results < verified:  # noqa: ASYNC110
            await asyncio.sleep(WRITE_INTERVAL_S)
        if key.losses == losses:
            self.tally.stale += 1
            self._report(f"STALE READ: on {name}, {key.name} {_describe(version)}")

    # -- removals

    async def _watch(self) -> None:
        resume: dict[str, str] = {}
        while True:
            url = f"{self._pick().url}/v1/watch?prefix={PREFIX}"
            try:
                async with self._session.get(url, headers=resume, raise_for_status=True) as stream:
                    while (text := await stream.content.readuntil(b"\n\n")).endswith(b"\n\n"):
                        event = dict(x.partition(": ")[::2] for x in text.decode().splitlines())
                        self._on_event(event["event"], json.loads(event["data"]))
                        resume = {"Last-Event-ID": event["id"]}
            except _REQUEST_ERRORS as error:
                self._watch_error = str(error) or "no response"
            await asyncio.sleep(WRITE_INTERVAL_S)

    def _on_event(self, kind: str, data: Any) -> None:
        self._progress += kind != "change"
        removed = [x.get("key") for x in data.get("changes", ()) if not x["version"]]
        for key in self._keys.values():
            if key.name in removed or data.get("reason") == "flush":
                key.removed_at = time.monotonic()
                key.was_flushed = key.name not in removed

    async def _catch_up(self, events: int, done: Callable[[], bool] = lambda: False) -> None:
        target = self._progress + events
        report_at = time.monotonic() + REPORTED_STALL_S
        while self._progress < target and not done():
            if time.monotonic() > report_at and not self._is_stalled:
                self._is_stalled = True
                self._report(f"The tally waits for the watch stream: {self._watch_error}")
            await asyncio.sleep(RETRY_INTERVAL_S)
        self._is_stalled &= self._progress < target

    async def _is_explained(self, key: _Key, written_at: float) -> bool:
        """Return whether ``key`` was flushed, deleted or has expired after ``written_at``."""
        # The next event may be in transit, and the one after it may rest on an older confirmation.
        await self._catch_up(3, lambda: key.removed_at > written_at)
        return key.removed_at > written_at and (key.was_flushed or not await self._may_evict())

    async def _may_evict(self) -> bool:
        """Evictions are only sampled, so keys without protection are suspect too."""
        url = f"{self._pick().url}/v1/usage?prefix={PREFIX}"
        if (response := await self._request("GET", url, READ_TIMEOUT_S)).status != 200:
            return False
        total = response.json["total"]
        return bool(total["evictions"] or total["protected_bytes"] < total["bytes"])


def _value(number: int) -> bytes:
    return b"write %d" % number


def _version(response: http_client.HttpResponse) -> int:
    return 0 if response.status == 404 else int(response.headers["ETag"].strip('"'))


def _describe(version: int) -> str:
    return "has an older version" if version else "is missing"


def timestamped(event: str) -> str:
    return f"{time.strftime('%H:%M:%S')} {event}"


class PlainOutput:
    """Prints events as lines, and the tally soon after an event and now and then."""

    def __init__(self) -> None:
        self._due_at = time.monotonic() + REPORTED_PAUSE_S

    def report(self, event: str) -> None:
        echo(timestamped(event))
        self._due_at = min(self._due_at, time.monotonic() + REPORTED_PAUSE_S)

    def update(self, tally: Tally) -> None:
        if time.monotonic() >= self._due_at:
            echo(tally)
            self._due_at = time.monotonic() + PRINT_INTERVAL_S


async def _main() -> None:
    output = PlainOutput()
    urls = http_client.base_urls(None)
    observer = Observer(urls, http_client.ssl_context(), output.report)
    running = asyncio.create_task(observer.run(workload=True))
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, running.cancel)
    while not running.done():
        output.update(observer.tally)
        await asyncio.wait([running], timeout=STATUS_INTERVAL_S)
    echo(observer.tally)
    if not running.cancelled():
        running.result()


if __name__ == "__main__":
    asyncio.run(_main())
