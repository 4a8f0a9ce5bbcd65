"""Workload that checks the bounds of counters.

In each *sale*, buyers move a new counter from 0 toward its ``min`` or ``max`` until they are
rejected. They retry with dated idempotency keys. Some use an atomic batch, which first increments a
second counter, the *tally*. Each unit may be sold once, and a buyer may be rejected only if too few
units remain. A rejection must change neither counter, even if it is retried after a reset.
"""

import asyncio
import json
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count, cycle
from typing import Any, Final, NamedTuple

from jepsen_like.clients.host import HANG_S, ClientHost
from jepsen_like.clients.http_connection import HttpConnection, Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected

BUYERS: Final = 3
UNITS: Final = 9
MAX_ATTEMPTS: Final = 8
THINK_S: Final = 0.1
_JSON: Final = b"Content-Type: application/json\r\n"


class _Purchase(NamedTuple):
    units: int
    atomic: bool
    idempotency_key: int
    date_us: int


@dataclass
class _Sale:
    counter: str
    tally: str
    sign: int
    """1 if the counter rises to its ``max``, and -1 if it falls to its ``min``."""
    sold: set[int] = field(default_factory=set)
    """The units that acknowledged purchases have received, numbered from 1."""
    acknowledged: Counter[str] = field(default_factory=Counter)
    uncertain: Counter[str] = field(default_factory=Counter)
    """Like ``acknowledged``, the units of purchases by key."""
    rejected: list[_Purchase] = field(default_factory=list)

    def units_by_key(self, purchase: _Purchase) -> dict[str, int]:
        return {self.counter: purchase.units, self.tally: purchase.units * purchase.atomic}


class BoundsWorkload:
    def __init__(self, host: ClientHost) -> None:
        self._host = host
        self._random = host.make_rng("bounds")
        names = (f"stock{host.namespace}-{number}" for number in count())
        self._names = (name for name in names if not host.evicts(name))
        self._clock_offset_us = 0
        """The cluster time at the start of the run, from the last rejected date."""
        self._idle = defaultdict[str, list[HttpConnection]](list)
        """The connection pool by node. Only a reused connection can take the fast path."""
        self._stopped = False

    def start(self) -> None:
        self._host.spawn(self._run())

    def stop(self) -> None:
        self._stopped = True

    async def _run(self) -> None:
        signs = cycle((1, -1))
        while not self._stopped:
            sale = _Sale(next(self._names), next(self._names), next(signs))
            await asyncio.gather(*(self._buy(sale) for _ in range(BUYERS)))
            with suppress(Rejected, OutcomeUnknown):
                await self._check_totals(sale)
                await self._check_recorded(sale)
        for connection in chain(*self._idle.values()):
            connection.abort()

    async def _buy(self, sale: _Sale) -> None:
        """Make purchases until one is rejected."""
        rng = self._random
        while not (self._stopped or sale.rejected):
            await self._host.think(rng.uniform(0, THINK_S))
            date_us = self._clock_offset_us + int(self._host.time_s * 1e6)
            purchase = _Purchase(
                rng.randint(1, 3), rng.random() < 0.5, rng.getrandbits(64), date_us
            )
            await self._settle(sale, purchase)

    async def _settle(self, sale: _Sale, purchase: _Purchase) -> None:
        """Retry a purchase until its outcome is known, and record it."""
        in_doubt = False
        for _ in range(MAX_ATTEMPTS):
            try:
                result = await self._send(sale, purchase)
            except Rejected:
                result = {"code": 503}
            except OutcomeUnknown:
                result = {"code": 504}
            if result["code"] < 300:
                self._record(sale, purchase, sale.sign * result["counter"])
                return
            if result.get("status") == "out_of_bounds":
                if not UNITS - purchase.units < sale.sign * result["counter"] <= UNITS:
                    self._host.violation("rejected within its bound", f"{purchase} got {result}")
                sale.rejected.append(purchase)
                return
            in_doubt |= result["code"] == 504
            if "time_us" in result:
                self._clock_offset_us = result["time_us"] - int(self._host.time_s * 1e6)
            if "time_us" in result or self._stopped:
                break
            await self._host.think(THINK_S)
        if in_doubt:
            sale.uncertain.update(sale.units_by_key(purchase))

    def _record(self, sale: _Sale, purchase: _Purchase, last_unit: int) -> None:
        units = {*range(last_unit - purchase.units + 1, last_unit + 1)}
        if last_unit > UNITS:
            self._host.violation("bound exceeded", f"{purchase} took unit {last_unit} of {sale}")
        if units & sale.sold:
            self._host.violation("unit sold twice", f"{purchase} took {sorted(units)} of {sale}")
        sale.sold |= units
        sale.acknowledged.update(sale.units_by_key(purchase))

    async def _check_totals(self, sale: _Sale) -> None:
        totals = {}
        for key in (sale.counter, sale.tally):
            response = await self._request("GET", f"/v1/keys/{key}")
            if response.status not in (200, 404):
                raise Rejected(response.body.decode())
            total = totals[key] = abs(int(response.body)) if response.status == 200 else 0
            if not 0 <= total - sale.acknowledged[key] <= sale.uncertain[key] or total > UNITS:
                self._host.violation("wrong total", f"{key} has moved by {total} in {sale}")
        for purchase in sale.rejected:
            self._host.counts["bounds checked"] += 1
            if totals[sale.counter] + purchase.units <= UNITS:
                self._host.violation("rejected within its bound", f"{purchase} with {totals}")

    async def _check_recorded(self, sale: _Sale) -> None:
        """Reset the counter, and retry the rejected purchases."""
        await self._request("DELETE", f"/v1/keys/{sale.counter}")
        for purchase in sale.rejected:
            if (await self._send(sale, purchase))["code"] < 300:
                self._host.violation("rejected increment applied", f"{purchase} in {sale}")

    async def _send(self, sale: _Sale, purchase: _Purchase) -> dict[str, Any]:
        """Send one attempt, and return the counter's result in the form of a batch result."""
        name = "max" if sale.sign > 0 else "min"
        bound = sale.sign * UNITS
        by = sale.sign * purchase.units
        headers = b"Idempotency-Key: %x\r\nIdempotency-Time: %d\r\n" % purchase[2:]
        target = f"/v1/keys/{sale.counter}/incr?by={by}&{name}={bound}"
        body = b""
        if purchase.atomic:
            operations = [
                {"op": "incr", "key": sale.tally, "by": purchase.units},
                {"op": "incr", "key": sale.counter, "by": by, name: bound},
            ]
            body = json.dumps({"atomic": True, "operations": operations}).encode()
            target = "/v1/batch"
            headers = headers + _JSON
        response = await self._request("POST", target, body, headers)
        document: dict[str, Any] = json.loads(response.body)
        if "results" in document:
            return dict(document["results"][-1])
        status = document.get("type", "").rpartition(":")[2].replace("-", "_")
        return document | {
            "code": response.status,
            "status": status,
            "counter": document.get("value"),
        }

    async def _request(
        self, method: str, target: str, body: bytes = b"", headers: bytes = b""
    ) -> Response:
        node = self._random.choice(self._host.nodes)
        idle = self._idle[node]
        connection = idle.pop() if idle else HttpConnection(self._host.address(node, "http"))
        try:
            return await connection.request(method, target, body, HANG_S, headers)
        finally:
            idle.append(connection)
