"""Conditional transactions that arrive together, so that they share epochs.

A *transfer* rewrites two accounts if they and a third still have the expected versions, and reads a
fourth. The accounts are few, and some expectations are outdated, so many conditions fail. Some
transfers have an idempotency key, and are retried even after their result has arrived. Others use
``WATCH`` instead of conditions, and read nothing.

The timeline orders all changes consistently with real time. The history is strictly serializable if
each transfer has one position in it, between its request and its response. There, a successful
transfer makes all of its writes, and a rejected one finds the version that it has reported.
"""

import json
import math
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.host import HANG_S
from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.clients.resp import NOT_APPLIED_CODES, Error, Null, RespReader, encode_command
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.invariants.timeline import KeyState

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

CLIENTS: Final = 5
ACCOUNTS: Final = (12, 40)
ROUND_S: Final = 0.15
OUTDATED_PROBABILITY: Final = 0.1
WATCH_PROBABILITY: Final = 0.25
REPEAT_PROBABILITY: Final = 0.25
MAX_ATTEMPTS: Final = 4
_UNCERTAIN: Final = ("unknown", "result_discarded", "date_superseded")


@dataclass(slots=True)
class _Transfer:
    value: str
    expected: dict[bytes, int]
    """The versions of the two written accounts and of the third, with 0 for a missing one."""
    read: bytes | None
    """None if the transfer uses ``WATCH``, whose results have no versions."""
    first: int
    last: int | None = None
    """The position at which ``results`` arrived."""
    results: list[dict[str, Any]] = field(default_factory=list)
    """The first response that shows success or a failed condition."""
    in_doubt: bool = False

    @property
    def written(self) -> list[bytes]:
        return [*self.expected][:2]

    @property
    def body(self) -> bytes:
        operations: list[dict[str, Any]] = [
            {"op": "check", "key": key.decode(), "if_version": version}
            for key, version in self.expected.items()
        ]
        for operation in operations[:2]:
            operation |= {"op": "set", "value": self.value}
        assert self.read is not None
        operations.append({"op": "get", "key": self.read.decode()})
        return json.dumps({"atomic": True, "operations": operations}).encode()


class TransferWorkload:
    def __init__(self, run: SimRun) -> None:
        self._target = target = run.target
        self._checker = run.invariants.state_checker
        self._timeline = self._checker.timeline
        self._rng = target.make_rng("transfers")
        self._accounts: list[bytes] = []
        self._transfers: list[_Transfer] = []
        self._flushes: list[int] = []
        """The positions at which a group was flushed, which discards its prepared writes."""
        self._stopped = False

    def start(self) -> None:
        names = (f"transfer:{number}" for number in count(self._rng.randrange(1000)))
        kept = (name.encode() for name in names if not self._target.evicts(name))
        self._accounts += islice(kept, self._rng.choice(ACCOUNTS))
        self._checker.entry_listeners.append(self._on_entry)
        for _ in range(CLIENTS):
            self._target.spawn(self._keep_transferring())

    def stop(self) -> None:
        self._stopped = True

    def _on_entry(self, applied: AppliedEntry) -> None:
        if applied.flushed:
            self._flushes.append(self._timeline.position)

    # -- requests

    async def _keep_transferring(self) -> None:
        while not self._stopped:
            *guarded, read = self._rng.sample(self._accounts, 4)
            if self._rng.random() < WATCH_PROBABILITY:
                with suppress(OutcomeUnknown, OSError):
                    await self._transfer_with_watch(guarded)
                continue
            await self._await_round()
            expected = {key: self._expect(key) for key in guarded}
            await self._settle(self._add(expected, read, self._timeline.position))

    async def _await_round(self) -> None:
        now = self._target.time_s
        await self._target.think((math.floor(now / ROUND_S + 1e-6) + 1) * ROUND_S - now)

    def _add(self, expected: dict[bytes, int], read: bytes | None, first: int) -> _Transfer:
        self._transfers.append(_Transfer(f"transfer {len(self._transfers)}", expected, read, first))
        return self._transfers[-1]

    async def _transfer_with_watch(self, keys: list[bytes]) -> None:
        target = self._target
        timeline = self._timeline
        first = timeline.position
        wire = PipelinedConnection(self._rng.choice(target.nodes), RespReader())
        await target.open(wire, "resp")
        try:
            wire.write(encode_command((b"watch", *keys)))
            is_watching = not isinstance(await wire.reply(), Error)
            now = timeline.position
            expected = {key: _version(timeline.during(key, now, now)[0]) for key in keys}
            await self._await_round()
            if not is_watching:
                return
            transfer = self._add(expected, None, first)
            transfer.in_doubt = True
            writes = [(b"set", key, transfer.value.encode()) for key in transfer.written]
            commands = [(b"multi",), *writes, (b"exec",)]
            wire.write(b"".join(map(encode_command, commands)))
            *_, reply = [await wire.reply() for _ in commands]
        finally:
            wire.transport.abort()
        if isinstance(reply, Error):
            transfer.in_doubt = reply.code not in NOT_APPLIED_CODES
        else:
            transfer.results = [{"code": 412 if reply is Null.ARRAY else 200}]
            transfer.last = timeline.position

    def _expect(self, key: bytes) -> int:
        states = self._timeline.during(key, 0, self._timeline.position)
        is_outdated = self._rng.random() < OUTDATED_PROBABILITY
        return _version(self._rng.choice(states) if is_outdated else states[-1])

    async def _settle(self, transfer: _Transfer) -> None:
        """Send ``transfer``, and repeat it if it has an idempotency key."""
        rng = self._rng
        headers = b"Content-Type: application/json\r\n"
        attempts = rng.choice((1, MAX_ATTEMPTS))
        if attempts > 1:
            fields = rng.getrandbits(64), 1000 * self._timeline.unix_ms
            headers += b"Idempotency-Key: %x\r\nIdempotency-Time: %d\r\n" % fields
        for _ in range(attempts):
            try:
                with suppress(Rejected):
                    await self._send(transfer, headers)
            except OutcomeUnknown:
                transfer.in_doubt = True
            if self._stopped or (transfer.results and rng.random() >= REPEAT_PROBABILITY):
                return

    async def _send(self, transfer: _Transfer, headers: bytes) -> None:
        target = self._target
        connection = HttpConnection(target.address(self._rng.choice(target.nodes), "http"))
        try:
            response = await connection.request("POST", "/v1/batch", transfer.body, HANG_S, headers)
        finally:
            connection.abort()
        results = json.loads(response.body).get("results", [])
        if response.status == 504 or any(each["status"] in _UNCERTAIN for each in results):
            transfer.in_doubt = True
        elif _succeeded(results) or _failed(results):
            if not transfer.results:
                transfer.results = results
                transfer.last = self._timeline.position
            elif results != transfer.results and not (
                _failed(results) and _failed(transfer.results)
            ):
                target.violation("retry changed its result", f"{transfer} then got {results}")

    # -- guarantees

    def check(self) -> None:
        """Check all transfers. Call this after the cluster has recovered."""
        for transfer in self._transfers:
            last = self._timeline.position if transfer.last is None else transfer.last
            if not any(transfer.first <= each <= last for each in self._flushes):
                self._target.counts["transfers checked"] += 1
                self._target.counts["transfers with a failed condition"] += _failed(
                    transfer.results
                )
                if problem := self._find_problem(transfer, last):
                    self._target.violation("transfer not serializable", f"{transfer} {problem}")
        self._transfers.clear()

    def _find_problem(self, transfer: _Transfer, last: int) -> str:
        timeline = self._timeline
        writes = [
            (key, state)
            for key in transfer.written
            for state in timeline.states.get(key, ())
            if state.entry is not None and state.entry.value == transfer.value.encode()
        ]
        succeeded = _succeeded(transfer.results)
        if writes and not (succeeded or (transfer.in_doubt and not transfer.results)):
            return f"was not applied, but wrote {writes}"
        if writes or succeeded:
            return self._check_applied(transfer, writes, last)
        if transfer.read is None:
            # A missing key may be reported as changed after the removal of another key.
            windows = [timeline.during(key, transfer.first, last) for key in transfer.expected]
            is_unchanged = all(len(states) == 1 and states[0].entry for states in windows)
            return "was rejected, but no key changed" if transfer.results and is_unchanged else ""
        for key, result in zip(transfer.expected, transfer.results, strict=False):
            version = result.get("version", 0)
            versions = map(_version, timeline.during(key, transfer.first, last))
            if result["code"] == 412 and (
                version == transfer.expected[key] or version not in versions
            ):
                return f"was rejected, but had {timeline.describe(key, transfer.first, last)}"
        return ""

    def _check_applied(
        self, transfer: _Transfer, writes: list[tuple[bytes, KeyState]], last: int
    ) -> str:
        positions = {state.position for _, state in writes}
        if [key for key, _ in writes] != transfer.written or len(positions) > 1:
            return f"must write each account once and atomically, but wrote {writes}"
        (position,) = positions
        if not transfer.first < position <= last:
            return f"took effect at position {position}"
        found = dict(transfer.expected)
        if transfer.results and transfer.read is not None:
            found[transfer.read] = transfer.results[-1].get("version", 0)
            reported = [each["version"] for each in transfer.results[:2]]
            if reported != [_version(state) for _, state in writes]:
                return f"wrote other versions: {writes}"
        for key, version in found.items():
            # One log entry can also hold an earlier or later write to an account that is only read.
            states = self._timeline.during(key, position - 1, position)
            if version not in map(_version, states[:1] if key in transfer.written else states):
                return f"took effect when {key!r} had {states}"
        return ""


def _version(state: KeyState) -> int:
    return 0 if state.entry is None else state.entry.version


def _succeeded(results: list[dict[str, Any]]) -> bool:
    return bool(results) and all(each["code"] in (200, 201, 404) for each in results)


def _failed(results: list[dict[str, Any]]) -> bool:
    return any(each["code"] == 412 for each in results)
