"""Workload that grants and then revokes the permissions of ACL users.

Every node must reject a request that is *sent* more than ``acl_lease`` after an acknowledged
revocation, on both new and existing connections. A permission is never granted twice, so this must
hold until the end of the run.
"""

import hashlib
import math
from base64 import b64encode
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from jepsen_like.clients.connection import RequestConnection
from jepsen_like.clients.host import HANG_S, ClientHost
from jepsen_like.clients.resp import Error, RespReader
from jepsen_like.clients.resp_client import Command, send_pipeline
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.waivers import waive
from raftcache.server.acl.rules import unpack_all

LEASE_S: Final = 2.0
"""The nodes' ``acl_lease``, which is the lowest value that the setting allows."""
CLOCK_MARGIN: Final = 1.05
"""A node's clock can run slow, so its ACL lease can last longer by the client's clock."""
PROBE_INTERVAL_S: Final = 0.15
PROBE_TIMEOUT_S: Final = 4.0
"""Long enough that a paused node can still reply after it resumes."""
MAX_USERS: Final = 8
PASSWORD: Final = "password"
_RULES: Final = ("on", "#" + hashlib.sha256(PASSWORD.encode()).hexdigest(), "~acl:*", "+@all")
KEYS: Final = tuple(f"acl:{number}" for number in range(4))


@dataclass(slots=True)
class Grant:
    """An ACL permission that was granted to ``user``, with the command that revokes it."""

    user: str
    revocation: Command
    revoked_at: float = math.inf
    """Time, in seconds, at which the revocation was acknowledged."""
    enforced: bool = True
    """False once injected data loss has destroyed every replica that has the revocation."""
    sessions: defaultdict[str, list[RequestConnection]] = field(
        default_factory=lambda: defaultdict(list)
    )
    """Idle connections that are authenticated as ``user``, by node."""

    def revoked_in(self, table: bytes) -> bool:
        """Return whether a node's encoded user table includes the revocation of this permission."""
        return _marker(self.user).encode() in unpack_all(table)


def _marker(user: str) -> str:
    """Return the dummy user that is created after a revocation, and so proves its presence."""
    return f"{user}-revoked"


class AclWorkload:
    """A workload that grants, uses and revokes permissions.

    Args:
        restrict_default: Also revoke ``GETRANGE`` from the default user. A cluster that loses its
            user table would permit that command again.
    """

    def __init__(self, host: ClientHost, *, restrict_default: bool = False) -> None:
        self._host = host
        self._rng = host.make_rng("users")
        self._restrict_default = restrict_default
        self._stopped = False
        self.grants: list[Grant] = []

    def start(self) -> None:
        self._host.spawn(self._administer())
        self._host.spawn(self._send_probes())

    def stop(self) -> None:
        """Stop issuing requests and close the idle connections."""
        self._stopped = True

    async def _administer(self) -> None:
        if self._restrict_default:
            self.grants.append(Grant("default", ("ACL", "SETUSER", "default", "-getrange")))
            await self._revoke(self.grants[-1])
        for number in range(MAX_USERS):
            user = f"user{self._host.namespace}{number}"
            revocation = self._rng.choice(
                [
                    ("ACL", "DELUSER", user),
                    ("ACL", "SETUSER", user, "resetkeys"),
                    ("ACL", "SETUSER", user, "-@all"),
                ]
            )
            # A grant with an unknown outcome could still be applied after its revocation.
            granted = await self._execute(("ACL", "SETUSER", user, *_RULES))
            if granted:
                self.grants.append(Grant(user, revocation))
            await self._host.think(self._rng.uniform(0.3, 2.0))
            if granted:
                await self._revoke(self.grants[-1])
            if self._stopped:
                return

    async def _revoke(self, grant: Grant) -> None:
        while not (self._stopped or await self._execute(grant.revocation)):
            await self._host.think(0.1)
        if not self._stopped:
            grant.revoked_at = self._host.time_s
            self._host.counts["permissions revoked"] += 1
            await self._execute(("ACL", "SETUSER", _marker(grant.user), "off"))

    async def _execute(self, command: Command) -> bool:
        """Send a command to a random node, and return whether it was acknowledged."""
        node = self._rng.choice(self._host.nodes)
        client = self._host.resp(node)
        try:
            (reply,) = await client.send([command], HANG_S + 1.0)
        except (Rejected, OutcomeUnknown) as failure:
            reply = failure
        finally:
            await client.close()
        self._host.log(f"{node} {command[:3]}: {reply!r}")
        return not isinstance(reply, Error | Exception)

    async def _send_probes(self) -> None:
        while not self._stopped:
            if grants := self.grants:
                # A node is most likely to have missed the latest grants.
                grant = self._rng.choice(self._rng.choice((grants, grants[-2:])))
                self.probe(grant, self._rng.choice(self._host.nodes))
            await self._host.think(self._rng.uniform(0.0, 2 * PROBE_INTERVAL_S))
        for grant in self.grants:
            for connection in chain.from_iterable(grant.sessions.values()):
                connection.abort()

    def probe(self, grant: Grant, node: str) -> None:
        """Send ``node`` a request that needs ``grant``, and check the result in the background."""
        self._host.spawn(self._probe(grant, node))

    async def _probe(self, grant: Grant, node: str) -> None:
        sent_at = self._host.time_s
        key = self._rng.choice(KEYS)
        use_http = grant.user != "default" and self._rng.random() < 0.3
        request = self._http_request if use_http else self._resp_request
        permitted = False
        with suppress(Rejected, OutcomeUnknown):
            permitted = await request(grant, node, key)
        self._host.log(f"{node} {grant.user}, sent at {sent_at:.6f}: permitted {permitted}")
        counts = self._host.counts
        overdue = sent_at > grant.revoked_at + LEASE_S * CLOCK_MARGIN
        counts["requests after a revocation"] += overdue and grant.enforced
        counts["requests permitted by an ACL"] += permitted and not overdue
        if not permitted or sent_at <= grant.revoked_at:
            return
        if not (
            waive(counts, "revocation lost in a disaster", not grant.enforced)
            or waive(counts, "revoked permission within its lease", not overdue)
        ):
            self._host.violation(
                "revoked permission honored",
                f"{node} served a request of {grant.user} that was sent at {sent_at:.3f} s;"
                f" expected a rejection, because {' '.join(map(str, grant.revocation))} was"
                f" acknowledged at {grant.revoked_at:.3f} s",
            )

    async def _resp_request(self, grant: Grant, node: str, key: str) -> bool:
        commands: list[Command] = [("GETRANGE", key, 0, 1)]
        if grant.user != "default" and self._rng.random() < 0.7:  # commands of the C fast path
            commands = [self._rng.choice([("GET", key), ("SET", key, "x")])]
        idle = grant.sessions[node]
        connection = idle.pop() if idle and self._rng.random() < 0.7 else None
        if connection is None or not connection.connected:
            connection = RequestConnection(self._host.address(node, "resp"), RespReader)
            if grant.user != "default":
                commands.insert(0, ("AUTH", grant.user, PASSWORD))
        replies = await send_pipeline(connection, commands, PROBE_TIMEOUT_S)
        # After a failed AUTH, the command runs as the default user.
        permitted = not any(isinstance(reply, Error) for reply in replies)
        if permitted and not self._stopped:
            idle.append(connection)
        else:
            connection.abort()
        return permitted

    async def _http_request(self, grant: Grant, node: str, key: str) -> bool:
        header = b"Authorization: Basic %b\r\n" % b64encode(f"{grant.user}:{PASSWORD}".encode())
        response = await self._host.http(
            node, "GET", f"/v1/keys/{key}", headers=header, timeout_s=PROBE_TIMEOUT_S
        )
        return response.status in (200, 404)
