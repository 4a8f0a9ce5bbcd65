"""Workload that sends pipelines of scripts, transactions and plain commands to shared keys.

This is the list-append workload of Elle (Kingsbury and Alvaro, VLDB 2020). Each *unit* of a
pipeline (a command, script or ``MULTI`` transaction) reads some keys and appends a
unique token to others. The keys are strings, lists and streams under two hash tags, so a unit may
stay in one group or span two.

A read returns all earlier tokens of its key in order. The dependency graph of the units therefore
shows whether they are strictly serializable. In particular, it has a cycle if a script took effect
although a key that it only read was no longer fresh. Units of one pipeline must also access each
key in the order in which they were sent.

Random units rarely form such a cycle across groups, even if the server allows it. In some rounds,
the clients therefore send the units of a known anomaly (see ``_race``).

A script that appends to a string also derives the string's expiration time from the token, which
the simulator verifies after each log entry.
"""

import asyncio
import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, groupby, islice
from typing import Any, Final

from jepsen_like.checkers import cycles
from jepsen_like.checkers.history import Evidence, Operation
from jepsen_like.checkers.transactions import MicroOp
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp import (
    NOT_APPLIED_CODES,
    UNCERTAIN,
    Args,
    Error,
    Null,
    RespReader,
    encode_command,
)
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.strict import PooledClient

CLIENTS: Final = 3
ROUND_S: Final = 0.3
"""Seconds between rounds. All clients send a pipeline at nearly the same time in each round."""
DEPTHS: Final = (1, 2, 4, 8)
"""Possible numbers of units in a pipeline."""
RACE_PROBABILITY: Final = 0.4
"""Fraction of rounds in which the clients try to provoke an anomaly."""
ONE_TAG_PROBABILITY: Final = 0.6
"""Probability that a random round uses only one hash tag, and thus one group."""
EPOCH_PROBABILITY: Final = 0.8
"""Probability that a pipeline with two hash tags ends with transactions that can share an epoch."""
PLAIN_PROBABILITY: Final = 0.5
"""Fraction of the pipelines that end with a ``SET`` and a ``GET`` of a key that may be locked.

A leader evaluates such commands together. The simulator checks that the ``SET`` is applied once.
"""
MAX_UNITS: Final = 48
"""Number of units after which the clients switch to new keys."""
TYPES: Final = (b"string", b"list", b"stream")
"""The data types of the keys. A key's name ends with its type."""
EXPIRES_MS: Final = 4 * 10**12
"""The Unix time to which a script adds its token's number to obtain an expiration time."""

_BODY: Final = b"""local replies = {}
for first = 1, #ARGV, 2 do
  local key, token = %b, ARGV[first + 1]
  local kind, reply = key:sub(-4), nil
  if kind == 'ring' then
    reply = token == '' and redis.call('GET', key) or token ~= '' and redis.call('APPEND', key, token)
    if token ~= '' then redis.call('PEXPIREAT', key, %d + token:sub(2, -2)) end
  elseif kind == 'list' then
    reply = token == '' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, token)
  else
    reply = token == '' and redis.call('XRANGE', key, '-', '+') or redis.call('XADD', key, '*', 't', token)
  end
  replies[#replies + 1] = reply
  if token:find('7%%D*$') then newproxy() end  -- forces a rerun in a worker process
end
return replies"""  # noqa: E501
DECLARING_SCRIPT: Final = _BODY % (b"KEYS[(first + 1) / 2]", EXPIRES_MS)
"""Takes pairs of a key and a token to append. An empty token reads the key instead."""
UNDECLARING_SCRIPT: Final = _BODY % (b"ARGV[first]", EXPIRES_MS)
"""The variant for calls that pass only their first key in ``KEYS``, as job queues do."""
_WATCHED_READ: Final = -1
_SCRIPT_FORMS: Final = (b"EVAL", b"EVALSHA", b"undeclared")

Unit = tuple[list[MicroOp], bytes]
"""The reads and appends of a unit, and its form (see ``_encode_unit``)."""


@dataclass
class KeySet:
    """The keys under two hash tags, and the history of the units that accessed them."""

    tags: Sequence[bytes]
    units: int = 0
    history: list[Operation] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        """The keys, one of each type for each tag."""
        return [(tag + kind).decode() for tag in self.tags for kind in TYPES]

    def find_violation(self) -> tuple[str, str, Evidence] | None:
        """Return the kind, details and evidence of an anomaly in the history, if there is one."""
        report = cycles.check(self.history)
        assert not report.skipped, report.skipped
        for anomaly in report.anomalies:
            return "pipelined units not serializable", str(anomaly), anomaly.evidence
        longest: dict[str, str] = {}
        applied = [each for each in self.history if each.ok]
        for unit in applied:
            for (name, key, *_), value in zip(unit.args, unit.result, strict=True):
                if name == "get":
                    longest[key] = max(longest.get(key, ""), value, key=len)
        for _, pipeline in groupby(applied, key=lambda each: each.pipeline):
            latest: dict[str, tuple[float, Operation]] = {}
            for unit in pipeline:
                for key, position in _positions(unit, longest):
                    before, earlier = latest.get(key, (0, unit))
                    if position < before:
                        details = f"on {key}, {unit} took effect before {earlier}"
                        evidence = (unit, "Applied first"), (earlier, "Sent first")
                        return "pipeline reordered", details, evidence
                    latest[key] = position, unit
        return None


def _positions(unit: Operation, longest: dict[str, str]) -> Iterator[tuple[str, float]]:
    """Yield each access's key and position in its ``longest`` read. Unread appends come last."""
    for (name, key, *token), value in zip(unit.args, unit.result, strict=True):
        if name == "get":
            yield key, len(value)
        else:
            offset = longest.get(key, "").find(token[0])
            yield key, math.inf if offset < 0 else offset + 1


class PipelineWorkload:
    """The clients of the workload, and the keys that they share."""

    def __init__(self, host: ClientHost) -> None:
        self._host = host
        self.scripted: set[bytes] = set()
        """The arguments of all script calls, which include their tokens."""
        tags = (f"{{pipeline{host.namespace}-{number}}}" for number in count(1))
        self._tags = (tag.encode() for tag in tags if not host.evicts(tag))
        self._key_sets: list[KeySet] = []
        candidates = (f"{{unwritten-{number}}}string" for number in range(64))
        self.unwritten = [*islice(filter(host.evicts, candidates), 1)]
        """At most one key that is never written, which lets a unit involve the evicting group."""
        self.numbers = count()
        """Source of unique numbers for tokens and pipelines."""
        self.salt = host.make_rng("pipelines").random()
        """Seed for the random choices that must be the same in all clients."""
        self.clients = [PipelineClient(number, self, host) for number in range(CLIENTS)]

    def start(self) -> None:
        for client in self.clients:
            client.start()

    def stop(self) -> None:
        for client in self.clients:
            client.stop()

    def current_keys(self) -> KeySet:
        if not self._key_sets or self._key_sets[-1].units >= MAX_UNITS:
            first = next(self._tags)
            group_of = self._host.slots.group_of
            candidates = [*islice(self._tags, 4)]
            second = max(candidates, key=lambda tag: group_of(tag) != group_of(first))
            self._key_sets.append(KeySet([first, second]))
        return self._key_sets[-1]

    def check(self) -> None:
        """Check the history. Call this after the clients have stopped."""
        for keys in self._key_sets:
            if (problem := keys.find_violation()) is not None:
                self._host.violation(*problem)
        self._key_sets.clear()


class PipelineClient(PooledClient):
    """A client that sends one pipeline per round."""

    protocol = "resp"
    reader = RespReader

    def __init__(self, number: int, workload: PipelineWorkload, host: ClientHost) -> None:
        super().__init__(f"pipelines-{number}", host, ROUND_S / 100)
        self._number = number
        self._workload = workload

    async def _run(self) -> None:
        await super()._run()
        self._disconnect()  # each round of a real run has new clients

    async def _step(self) -> None:
        rng = self._rng
        connection = await self._pick_connection()
        jitter_s = rng.uniform(0.0, 4 * self._host.latency_s)
        await self._host.think(ROUND_S - self._host.time_s % ROUND_S + jitter_s)
        keys = self._workload.current_keys()
        wire = self._pool[connection]
        shared = random.Random(f"{self._workload.salt} {self._host.time_s // ROUND_S}")
        tags = keys.tags
        if shared.random() < RACE_PROBABILITY:
            drawn = await self._race(keys, shared)
        else:
            tags = [shared.choice(tags)] if shared.random() < ONE_TAG_PROBABILITY else tags
            drawn = [self._draw_unit(tags) for _ in range(rng.choice(DEPTHS))]
        if len(tags) > 1 and rng.random() < EPOCH_PROBABILITY:
            if not self._number:  # a read that other clients' transactions may fracture
                order = rng.sample(keys.names, len(keys.names))
                drawn.append(([("get", key) for key in order], b"undeclared"))
            first_tag, second_tag = rng.sample(keys.tags, 2)
            names = [(first_tag + b"string").decode(), (second_tag + rng.choice(TYPES)).decode()]
            far: list[MicroOp] = [("get", key) for key in self._workload.unwritten]
            drawn += [([*map(self._append, names), *far], b"MULTI") for _ in range(2)]
        keys.units += len(drawn)
        if keys.units >= MAX_UNITS:  # reveal the order of all appends
            reads: list[MicroOp] = [("get", key) for key in keys.names]
            drawn.append((reads, rng.choice((b"MULTI", *_SCRIPT_FORMS))))
        units = [unit for unit, _ in drawn]
        requests = [_encode_unit(*each) for each in drawn]
        plain: list[Args] = []
        if rng.random() < PLAIN_PROBABILITY:
            value = b"%d" % next(self._workload.numbers)
            plain = [(b"SET", tags[0] + b"plain", value), (b"GET", tags[0] + b"string")]
        commands = [*(args for each, _ in requests for args in each), *plain]
        scripts = (args for args in commands if args[0].startswith(b"EVAL"))
        self._workload.scripted.update(*scripts)
        # Record the units with unknown outcomes first, because the replies may never arrive.
        start = self._host.now()
        pipeline = next(self._workload.numbers)
        first = len(keys.history)
        keys.history += [
            Operation(self._number, "txn", "", (*unit,), None, start, None, None, -1, pipeline)
            for unit in units
        ]
        await self._send(wire, b"".join(map(encode_command, commands)))
        try:
            with self._host.detect_hang(wire.node, "pipeline"):
                for index, (sent, sizes) in enumerate(requests, first):
                    replies = [await wire.reply(len(units)) for _ in sent]
                    keys.history[index] = self._completed(keys.history[index], sizes, replies)
                for _ in plain:
                    await wire.reply(len(units))
        except OutcomeUnknown:
            self._drop(connection)
            raise

    def _completed(
        self, unit: Operation, sizes: Sequence[int], replies: Sequence[Any]
    ) -> Operation:
        """Return ``unit`` with the outcome that ``replies`` report."""
        try:
            results = self._results(unit.args, sizes, replies)
        except (Rejected, OutcomeUnknown) as error:
            self._record_failure(error)
            if isinstance(error, OutcomeUnknown):
                return unit
            results = None
        self._host.counts["pipelined units"] += results is not None
        return replace(unit, result=results, end=self._host.now(), ok=results is not None)

    def _append(self, key: str) -> MicroOp:
        return "append", key, f"<{next(self._workload.numbers)}>"

    def _draw_unit(self, tags: Sequence[bytes]) -> Unit:
        """Return a random command, script or transaction on keys with some of the hash ``tags``."""
        rng = self._rng
        tags = tags if rng.random() < 0.4 else [rng.choice(tags)]
        kinds = TYPES[:1] if rng.random() < 0.3 else TYPES
        unit: list[MicroOp] = []
        for _ in range(rng.choice((1, 2, 2, 3))):
            key = (rng.choice(tags) + rng.choice(kinds)).decode()
            unit.append(("get", key) if rng.random() < 0.45 else self._append(key))
        roll = rng.random()
        if len(unit) == 1 and roll < 0.6:
            return unit, b"plain"
        if roll < 0.5:
            return unit, b"MULTI" if roll < 0.35 else b"MULTI " + rng.choice(_SCRIPT_FORMS[::3])
        return unit, rng.choice(_SCRIPT_FORMS)

    async def _race(self, keys: KeySet, shared: random.Random) -> list[Unit]:
        """Return this client's part of an anomaly. ``shared`` has the same state in all clients."""
        near, far = shared.sample(keys.tags, 2)
        one, two = ((near + kind).decode() for kind in shared.sample(TYPES, 2))
        other = (far + shared.choice(TYPES)).decode()
        append = self._append
        rng = self._rng
        if shared.random() < 0.5:
            # Write skew between a cross-group unit and units that bypass the sequencer. The read
            # after it must also see its write to a key that it may not have declared.
            if self._number:
                return [([("get", two), append(one)], rng.choice((b"MULTI", b"EVAL")))]
            form = rng.choice((b"undeclared", b"undeclared", b"EVAL", b"WATCH"))
            string = (near + b"string").decode()
            return [
                ([("get", one), append(two), append(other)], form),
                ([("get", other)], b"plain"),
                # The second of these units must keep the expiration time that the first sets.
                ([append(string)], b"EVAL"),
                ([append(string), append(other)], b"MULTI EVAL"),
            ]
        # A fractured read of undeclared keys, which the sequencer does not order with the writes.
        # The reads of the remaining keys leave time for a write between those of its two keys.
        if self._number:
            await asyncio.sleep((self._number - 1) * 6 * self._host.latency_s)
            return [([append(two), append(other)], b"MULTI")]
        rest = sorted({*keys.names} - {one, two, other})
        return [([("get", key) for key in (one, two, *rest, other)], b"undeclared")]

    def _results(
        self, unit: Sequence[MicroOp], sizes: Sequence[int], replies: Sequence[Any]
    ) -> list[str | None] | None:
        """Return the result of each read or append in ``unit``, or None if it was not applied
        because its script was not loaded or a watched key had changed.

        Args:
            sizes: For each command of the unit, the number of accesses if it is a script,
                ``_WATCHED_READ`` if it is a read before ``MULTI``, and otherwise 0.
            replies: The replies to the unit's requests, including ``MULTI`` and ``EXEC``.

        Raises:
            Rejected: The unit was not applied.
            OutcomeUnknown: The unit may have been applied.
        """
        last = replies[-1]
        if last is Null.ARRAY:
            return None
        if sizes[0] == _WATCHED_READ:
            before = replies[:2]
            replies = replies[2:]
            if isinstance(last, list):
                if any(isinstance(each, Error) for each in before):
                    raise OutcomeUnknown("the transaction ran without its read")
                last = [before[1], *last]
                sizes = [0, *sizes[1:]]
        if isinstance(last, Error):
            first = next(each for each in replies if isinstance(each, Error))
            if first.code == b"NOSCRIPT":
                return None
            if first.code in NOT_APPLIED_CODES:
                raise Rejected(first.text.decode())
            if first.code == UNCERTAIN:
                raise OutcomeUnknown(first.text.decode())
        values: list[Any] = []
        for size, reply in zip(sizes, last if _is_exec(replies) else [last], strict=False):
            values += reply if size and isinstance(reply, list) else [reply]
        if len(values) != len(unit) or any(isinstance(each, Error) for each in values):
            self._report("unexpected reply", f"{unit} returned {replies}")
            raise OutcomeUnknown("unexpected reply")
        pairs = zip(unit, values, strict=True)
        return [_tokens(value) if access[0] == "get" else None for access, value in pairs]


def _is_exec(replies: Sequence[Any]) -> bool:
    return len(replies) > 1 and isinstance(replies[-1], list)


def _tokens(value: Any) -> str:
    """Return the concatenated tokens in the reply to ``GET``, ``LRANGE`` or ``XRANGE``."""
    if isinstance(value, list):
        value = b"".join(x if isinstance(x, bytes) else x[1][1] for x in value)
    return "" if value is Null.VALUE else str(value, "ascii")


def _encode_unit(unit: Sequence[MicroOp], form: bytes) -> tuple[list[Args], list[int]]:
    """Encode the reads and appends in ``unit`` as Redis commands.

    Args:
        form: ``plain`` for a single command, ``MULTI``, ``WATCH`` for a transaction that is
            preceded by its first access, one of ``_SCRIPT_FORMS``, or ``MULTI`` and one of those
            for a transaction with a command and a script.

    Returns:
        The requests, and the ``sizes`` for ``PipelineClient._results``.
    """
    first, *others = map(_command, unit)
    if form == b"plain":
        return [first], [0]
    if form == b"MULTI":
        return [(b"MULTI",), first, *others, (b"EXEC",)], [0] * len(unit)
    if form == b"WATCH":
        requests = [(b"WATCH", first[1]), first, (b"MULTI",), *others, (b"EXEC",)]
        return requests, [_WATCHED_READ] + [0] * len(others)
    if form in _SCRIPT_FORMS:
        return [_script_call(unit, form)], [len(unit)]
    script = _script_call(unit[1:], form.removeprefix(b"MULTI "))
    return [(b"MULTI",), first, script, (b"EXEC",)], [0, len(others)]


def _command(access: MicroOp) -> Args:
    key, *token = (each.encode() for each in access[1:])
    if key.endswith(b"string"):
        return (b"APPEND", key, *token) if token else (b"GET", key)
    if key.endswith(b"list"):
        return (b"RPUSH", key, *token) if token else (b"LRANGE", key, b"0", b"-1")
    return (b"XADD", key, b"*", b"t", *token) if token else (b"XRANGE", key, b"-", b"+")


def _script_call(accesses: Sequence[MicroOp], form: bytes) -> Args:
    """Return the script call for ``accesses``. The form ``undeclared`` lists only one key."""
    keys = [access[1].encode() for access in accesses]
    args = [x.encode() for _, key, *token in accesses for x in (key, "".join(token))]
    script = {
        b"EVAL": DECLARING_SCRIPT,
        b"EVALSHA": hashlib.sha1(DECLARING_SCRIPT).hexdigest().encode(),
    }.get(form)
    if script is None:
        script = UNDECLARING_SCRIPT
        form = b"EVAL"
        keys = keys[:1]
    return (form, script, b"%d" % len(keys), *keys, *args)
