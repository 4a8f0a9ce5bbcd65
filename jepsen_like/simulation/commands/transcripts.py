"""A client that replays transcripts: fixed sequences of requests with their documented replies.

Random clients rarely produce a sequence that takes several connections, and they cannot send
commands that affect all keys. Each run therefore ends with a few transcripts from
``transcripts.txt``, which describes the format. The nodes and the groups of the keys are random.
"""

from __future__ import annotations

import asyncio
import shlex
from collections import defaultdict
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import count
from pathlib import Path
from string import Template
from typing import Any, Final

from jepsen_like.clients.collections import plain_reply
from jepsen_like.clients.connection import REPLY_TIMEOUT_S, PipelinedConnection
from jepsen_like.clients.memcached_protocol import ReplyReader, raise_failure
from jepsen_like.clients.resp import NOT_APPLIED_CODES, UNCERTAIN, Error, encode_command
from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected, RequestTimeout
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget

TRANSCRIPTS: Final = Path(__file__).with_suffix(".txt").read_text("utf-8").split("\n\n")[1:]
TRANSCRIPTS_PER_RUN: Final = 3
TIMEOUT_S: Final = 120.0
"""Simulated time allowed for all transcripts of a run."""
POLL_INTERVAL_S: Final = 0.01


class TranscriptClient:
    """The only client of a cluster that has recovered from all faults."""

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        self._cluster, self._target, self._rng = cluster, target, target.make_rng("transcripts")
        self._names = (x for number in count() if not target.evicts(x := f"replayed{number}."))
        self._nodes = defaultdict[str, str](lambda: self._rng.choice(target.nodes))
        self._connections: dict[str, PipelinedConnection] = {}
        self._pushes = defaultdict[str, list[Any]](list)

    def check(self, seed: int) -> None:
        """Replay the transcripts that ``seed`` selects in rotation, unless a client is running."""
        scheduler, target = self._cluster.scheduler, self._target
        if not target.running:
            target.spawn(self._run(seed * TRANSCRIPTS_PER_RUN))
            if not scheduler.run_until(lambda: not target.running, scheduler.now + TIMEOUT_S):
                target.violation("request hung", f"a transcript did not end within {TIMEOUT_S:g} s")

    async def _run(self, first: int) -> None:
        # A request with an unknown outcome could affect all later transcripts.
        with suppress(OSError, Rejected, OutcomeUnknown):
            for index in range(first, first + TRANSCRIPTS_PER_RUN):
                await self._replay(*TRANSCRIPTS[index % len(TRANSCRIPTS)].splitlines())
                while self._connections:
                    self._connections.popitem()[1].abort()
                self._nodes.clear()
                self._pushes.clear()

    async def _replay(self, title: str, *lines: str) -> None:
        tag = f"{{{next(self._names)}}}" * (self._rng.random() < 0.2)
        variables = {name: tag + next(self._names) for name in "xyz"}
        variables["name"] = next(self._names).rstrip(".")
        for step in (each for line in lines for each in line.split("; ")):
            request, _, pattern = step.partition(" -> ")
            client, *args = (Template(x).safe_substitute(variables) for x in shlex.split(request))
            expected = Template(pattern).safe_substitute(variables)
            try:
                found = await self._execute(client, args, expected)
            except RequestTimeout:
                found = "-timeout"
            self._target.log(f"{client} {args}: {found!r}")
            if pattern.startswith("="):
                variables[pattern[1:]] = found
            elif not fnmatchcase(found, expected) if pattern else found.startswith("-"):
                details = f"{title} {step!r} returned {found!r:.300} on {dict(self._nodes)}"
                self._target.violation("reply differs from transcript", details)
                return
        self._cluster.counts["transcripts replayed"] += 1

    async def _execute(self, client: str, args: list[str], expected: str) -> str:
        """Execute one step of a transcript, and return its result as text."""
        node = self._nodes[client[0]]
        if client == "sleep":
            return await asyncio.sleep(float(args[0]), "")
        if client == "http":
            response = await self._target.http(node, args[0], args[1])
            if response.status in (408, 503, 504, 507):
                raise OutcomeUnknown(f"status {response.status}")
            return f"{response.status} {response.body.decode()}".strip()
        wire = self._connections.get(client) or await self._connect(client, node)
        if client == "memcached":
            wire.write(" ".join(args).encode() + b"\r\n")
            raise_failure(reply := await wire.reply())
            return _text([*reply])
        if args in (["push"], ["closed"]):
            return await self._await_push(client, expected or "closed")
        waits, blocks = self._cluster.nodes[node].redis.waits, args[-1:] == ["&"]
        last_id = waits._last_id
        if args:
            wire.write(encode_command([x.encode("latin-1") for x in args[: len(args) - blocks]]))
        while blocks and waits._last_id == last_id and not (wire.replies or wire.lost):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        return "" if blocks else _text(await wire.reply(requests=4))

    async def _connect(self, client: str, node: str) -> PipelinedConnection:
        wire, protocol = PipelinedConnection(node, ReplyReader()), "memcached"
        if client != protocol:
            wire, protocol = PushConnection(node, self._pushes[client].append), "resp"
        self._connections[client] = await self._target.open(wire, protocol)
        return wire

    async def _await_push(self, client: str, expected: str) -> str:
        """Wait for the push message ``expected``, or for a disconnection if that is "closed"."""
        pushes = self._pushes[client]
        # A node may invalidate all keys at any time.
        alternative = "invalidate nil" if expected.startswith("invalidate") else None
        for _ in range(round(2 * REPLY_TIMEOUT_S / POLL_INTERVAL_S)):
            if any(x == alternative or fnmatchcase(x, expected) for x in map(_text, pushes)):
                pushes.clear()
                return expected
            if self._connections[client].lost:
                if expected != "closed":
                    raise OutcomeUnknown("connection lost")
                return expected
            await asyncio.sleep(POLL_INTERVAL_S)
        return f"-timeout after {pushes}"


def _text(reply: Any) -> str:
    """Flatten a reply into words, or raise ``OutcomeUnknown`` if it contains a transient error."""
    if isinstance(reply, list):
        return " ".join(map(_text, reply)) or "empty"
    if isinstance(reply, Error):
        if any(code in reply.text for code in (*NOT_APPLIED_CODES, UNCERTAIN)):
            raise OutcomeUnknown(reply.text.decode())
        return f"-{reply.text.decode()}"
    return "nil" if (value := plain_reply(reply)) is None else str(value)
