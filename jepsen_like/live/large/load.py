"""The bulk writes of the large test: pipelines of ``SET``, which are not in the history.

Sizes and rates count *payload*: keys and values.
"""

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from statistics import fmean
from typing import Final

from jepsen_like.clients.connection import RequestConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.lasting_command import TIMEOUT_S

KEY_BYTES: Final = 20
MAX_VALUE_BYTES: Final = 200_000
CONNECTIONS: Final = 4
PIPELINE_KEYS = 1000
PIPELINE_BYTES = 400_000
INTERVAL_S: Final = 0.05
"""Time between two pipelines of the steady load, and before a retry."""
FIXED_SIZES: Final = {"small": 50, "medium": 273}
_SCATTER: Final = 0x9E3779B97F4A7C15
"""Keys that arrive in order would flatter the ordered indexes."""


def value_sizes(values: str) -> list[int]:
    """Return one of ``FIXED_SIZES``, or else log-normal sizes with a mean of 1.8 KB."""
    rng = random.Random(1)
    mixed = (1 + int(rng.lognormvariate(math.log(600), 1.5)) for _ in range(16_381))
    return [FIXED_SIZES.get(values, min(size, MAX_VALUE_BYTES)) for size in mixed]


class Values:
    """Incompressible, encoded values, which the numbered keys use in rotation."""

    acknowledgment = b"+OK"
    request = b"*5\r\n$3\r\nSET\r\n$20\r\nitem:%015x\r\n%b"

    def __init__(self, sizes: Sequence[int]) -> None:
        rng = random.Random(0)
        self.sizes = sizes
        self.mean_payload = KEY_BYTES + fmean(sizes)
        self.pipeline_keys = min(PIPELINE_KEYS, int(PIPELINE_BYTES / self.mean_payload))
        self._encoded = [self.encode(rng.randbytes(size)) for size in sizes]

    @staticmethod
    def encode(value: bytes) -> bytes:
        """Return the part of ``request`` after the key, with a TTL."""
        return b"$%d\r\n%b\r\n$2\r\nEX\r\n$5\r\n86400\r\n" % (len(value), value)

    def pipeline(self, keys: Sequence[int]) -> bytes:
        request = self.request
        encoded = self._encoded
        count = len(encoded)
        return b"".join([request % (key * _SCATTER % 2**60, encoded[key % count]) for key in keys])


class _LineParser:
    """Parses one-line replies without the cost of ``RespReader``."""

    _rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        return lines


class Load:
    """Writes through ``node``, and retries each write until it is acknowledged."""

    def __init__(self, node: str, address: Callable[[str, str], tuple[str, int]]) -> None:
        self.node = node
        self._address = address
        self.timeout_s = TIMEOUT_S
        self._connections: set[RequestConnection] = set()
        self.reset()

    def reset(self) -> None:
        """Restart the measurements and the schedule of the steady load."""
        self.written_keys = 0
        self.written_bytes = self._outage_s = 0.0
        self.errors: Counter[str] = Counter()
        self._due = self._completed_at = time.monotonic()

    @property
    def is_connected(self) -> bool:
        """Whether all connections have moved to ``node``."""
        address = self._address(self.node, "resp")
        return all(each.connected and each.address == address for each in self._connections)

    @property
    def outage_s(self) -> float:
        """The longest time in which no pipeline completed."""
        return max(self._outage_s, time.monotonic() - self._completed_at)

    async def write(self, keys: Iterator[int], values: Values) -> None:
        """Write ``keys`` as fast as possible."""
        pipelines = iter(lambda: [*islice(keys, values.pipeline_keys)], [])
        await self._run(((0.0, each) for each in pipelines), values)

    async def sustain(self, keys: range, values: Values, rate: int) -> None:
        """Write random ``keys`` at ``rate`` until canceled, and make up for any delay."""

        def schedule() -> Iterator[tuple[float, list[int]]]:
            rng = random.Random(0)
            keys_per_s = rate / values.mean_payload
            while True:
                span_s = max(INTERVAL_S, time.monotonic() - self._due)
                count = min(values.pipeline_keys, math.ceil(span_s * keys_per_s))
                self._due += count / keys_per_s
                yield self._due, rng.choices(keys, k=count)

        self._due = time.monotonic()
        await self._run(schedule(), values)

    async def _run(self, schedule: Iterator[tuple[float, list[int]]], values: Values) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONNECTIONS):
                tasks.create_task(self._send(schedule, values))

    async def _send(self, schedule: Iterator[tuple[float, list[int]]], values: Values) -> None:
        connection = RequestConnection(self._address(self.node, "resp"), _LineParser)
        self._connections.add(connection)
        try:
            for due, keys in schedule:
                await asyncio.sleep(due - time.monotonic())
                pending = keys
                while pending := await self._attempt(connection, pending, values):  # noqa: ASYNC110
                    await asyncio.sleep(INTERVAL_S)
                self.written_keys += len(keys)
                self.written_bytes += len(keys) * values.mean_payload
                self._outage_s = self.outage_s
                self._completed_at = time.monotonic()
        finally:
            self._connections.remove(connection)
            connection.abort()

    async def _attempt(
        self, connection: RequestConnection, keys: list[int], values: Values
    ) -> list[int]:
        """Return the keys that were not acknowledged."""
        if connection.address != (address := self._address(self.node, "resp")):
            connection.abort()
            connection.address = address
        try:
            replies = await connection.exchange(values.pipeline(keys), self.timeout_s, len(keys))
        except (Rejected, OutcomeUnknown) as error:
            self.errors[type(error).__name__] += len(keys)
            return keys
        pairs = zip(keys, replies, strict=True)
        failed = [(key, reply) for key, reply in pairs if reply != values.acknowledgment]
        self.errors.update(reply[1:].decode() for _, reply in failed)
        return [key for key, _ in failed]
