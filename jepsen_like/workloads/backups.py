"""Workload that checks that backups taken under load are point-in-time snapshots.

One client takes backups, sending each request to a random node. Two clients transfer amounts
between accounts in different groups, and the balances must sum to 0 in every backup. A fourth
client increments counters in different groups, one at a time.

A backup must contain every write that was acknowledged before the backup started. If it contains a
write, it must also contain every write that was acknowledged before that write started. It must not
contain a write that started after the request that created the backup returned.
"""

import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from raftcache.cache.engine.records import Record, StringRecord, decode_page, is_first

ROUND_S: Final = 0.4
"""Interval between backups. The writers use the same schedule, so that they race with them."""
WRITES: Final = 3
"""Number of writes that each writing client sends in each interval of ``ROUND_S``."""
PAGE_ATTEMPTS: Final = 3
BACKUP_TIMEOUT_S: Final = 1.5
"""The nodes' ``backup_timeout``. It is never extended, so some backups expire during a read."""
ABANDON_PROBABILITY: Final = 0.15
"""Fraction of backups that are neither read nor deleted, so that they must time out."""
_JSON: Final = b"Content-Type: application/json\r\n"


class CounterIncrement(NamedTuple):
    """An acknowledged increment that set ``key`` to ``value``. Times are in nanoseconds."""

    key: str
    value: int
    began: int
    ended: int


class BackupWorkload:
    def __init__(self, host: ClientHost) -> None:
        self._host = host
        self._accounts = self._keys("account")
        self._counters = self._keys("counter")
        self._increments: list[CounterIncrement] = []
        self._stopped = False

    def _keys(self, name: str) -> list[str]:
        """Return two keys from each group in which keys are never evicted."""
        slots = self._host.slots
        found = list[str]()
        for group in range(slots.groups):
            keys = (f"backup{self._host.namespace}-{name}-{number}" for number in count())
            group_keys = (key for key in keys if slots.group_of(key.encode()) == group)
            found += [
                key for key in (next(group_keys), next(group_keys)) if not self._host.evicts(key)
            ]
        return found

    def start(self) -> None:
        writers = [self._transfer, self._transfer, self._increment] if self._accounts else []
        for number, step in enumerate([self._back_up, *writers]):
            rng = self._host.make_rng(f"backups/{number}")
            self._host.spawn(self._run(step, WRITES if number else 1, rng))

    def stop(self) -> None:
        self._stopped = True

    async def _run(
        self, step: Callable[[random.Random], Awaitable[None]], times: int, rng: random.Random
    ) -> None:
        while not self._stopped:
            jitter_s = rng.uniform(0.0, 8 * self._host.latency_s)
            await self._host.think(ROUND_S - self._host.time_s % ROUND_S + jitter_s)
            with suppress(Rejected, OutcomeUnknown):
                for _ in range(times):
                    if not self._stopped:
                        await step(rng)

    async def _request(
        self, rng: random.Random, method: str, path: str, body: bytes = b""
    ) -> Response:
        node = rng.choice(self._host.nodes)
        headers = _JSON if body else b""
        response = await self._host.http(node, method, path, body, headers=headers)
        if response.status in (400, 404, 500):
            self._host.violation("unexpected reply", f"{method} {path} returned {response}")
        return response

    async def _transfer(self, rng: random.Random) -> None:
        amount = rng.randrange(1, 10**6)
        source, destination = rng.sample(self._accounts, 2)
        operations = [
            {"op": "incr", "key": source, "by": -amount},
            {"op": "incr", "key": destination, "by": amount},
            *self._extra_writes(rng, source),
            *self._extra_writes(rng, destination),
        ]
        body = json.dumps({"atomic": True, "operations": operations}).encode()
        await self._request(rng, "POST", "/v1/batch", body)

    def _extra_writes(self, rng: random.Random, account: str) -> list[dict[str, object]]:
        """Return further batch operations for a transfer, in the group of ``account``."""
        return []

    async def _increment(self, rng: random.Random) -> None:
        key = rng.choice(self._counters)
        began = self._host.now()
        response = await self._request(rng, "POST", f"/v1/keys/{key}/incr")
        if response.status in (200, 201):
            value = json.loads(response.body)["value"]
            self._increments.append(CounterIncrement(key, value, began, self._host.now()))

    async def _back_up(self, rng: random.Random) -> None:
        began = self._host.now()
        response = await self._request(rng, "POST", "/v1/backups")
        ended = self._host.now()
        if response.status != 200 or rng.random() < ABANDON_PROBABILITY:
            return
        backup = json.loads(response.body)
        path = f"/v1/backups/{backup['id']}"
        values = dict[bytes, list[Record]]()
        try:
            for group, source in enumerate(backup["groups"]):
                await self._read(rng, f"{path}?group={group}&node={source['node']}", values)
            self._host.counts["backups checked"] += 1
            self._check(values, began, ended)
        finally:
            await self._request(rng, "DELETE", path)

    async def _read(self, rng: random.Random, path: str, values: dict[bytes, list[Record]]) -> None:
        """Add the records of one group to ``values``, or raise ``Rejected``."""
        for number in count():
            response = await self._page(rng, f"{path}&page={number}")
            if response.status == 204:
                return
            for record in decode_page(response.body):
                if is_first(record) and record.key in values:
                    self._host.violation("duplicate key in backup", repr(record.key))
                values.setdefault(record.key, []).append(record)

    async def _page(self, rng: random.Random, path: str) -> Response:
        for _ in range(PAGE_ATTEMPTS):
            with suppress(Rejected, OutcomeUnknown):
                if self._stopped:
                    break
                response = await self._request(rng, "GET", path)
                # otherwise simulate a lost response
                if response.status in (200, 204) and rng.random() < 0.9:
                    return response
        raise Rejected("could not read the backup page")

    def _check(self, values: dict[bytes, list[Record]], began: int, ended: int) -> None:
        """Verify a backup whose snapshot was taken between the times ``began`` and ``ended``."""
        violation = self._host.violation
        strings = {key: x.value for key, (x, *_) in values.items() if isinstance(x, StringRecord)}
        numbers = {x: int(strings.get(x.encode(), 0)) for x in (*self._accounts, *self._counters)}
        if sum(numbers[key] for key in self._accounts):
            violation("partial transaction in backup", repr(numbers))
        included = [each for each in self._increments if each.value <= numbers[each.key]]
        excluded = [each for each in self._increments if each.value > numbers[each.key]]
        earliest = max([began, *(each.began for each in included)])
        latest = min([ended, *(each.ended for each in excluded)])
        if earliest > latest:
            details = (
                f"a backup taken between {began} and {ended} ns has the values {numbers}, which"
                " existed at no instant of that interval: it includes the increment"
                f" {included[-1:]} but not {excluded[:1]}"
            )
            violation("backup not point-in-time", details)
