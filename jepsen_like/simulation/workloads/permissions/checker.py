"""Checker for the replication and the enforcement of the user table.

It records when each node adopts each table. A node's decision on a request must agree with some
table that the node had between the request and the reply. In addition:

- A node never adopts an older table, and its lease ends within ``acl_lease`` of the next change.
- A change is acknowledged before its timeout only if all connected nodes have adopted it.
- A change to one user leaves the other users as they are.
- A write that was denied has no effect.
- Once a change is acknowledged, no queued write that it forbids is applied.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.workloads.permissions.rules import PREFIX, USER, Need, Rules
from jepsen_like.workloads.users import CLOCK_MARGIN, LEASE_S
from raftcache.cluster.metadata.users import ACK_TIMEOUT_S, GROUP, NO_USERS, UserTable
from raftcache.server.acl.rules import unpack_all

TOKEN: Final = re.compile(r"token\d+x")
"""Pattern of the unique value that identifies each write."""


class _Table(NamedTuple):
    """A version of the user table, and the time at which it reached a node or the log."""

    since: float
    version: int
    rules: Rules
    identity: int = 0


class PermissionChecker:
    """The history of the user table in the log and on each node."""

    def __init__(self, cluster: Cluster, checker: StateChecker) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self.rules = [Rules()]
        """Every set of ACL rules that was sent for the test user, indexed by its number."""
        self.written_at: dict[tuple[bytes, int], float] = {}
        """The simulated time of each write to the user's keys, by key and version."""
        self._logged: list[_Table] = []
        self._last = UserTable()
        self._adopted: defaultdict[str, list[_Table]] = defaultdict(list)
        self._self_renewed_at: defaultdict[str, float] = defaultdict(float)
        """When each node last had no users, and so could renew its lease without confirmation."""
        self._stored_at: dict[str, float] = {}
        """When each token was first applied."""
        self._acknowledged: defaultdict[str, list[tuple[float, int]]] = defaultdict(list)
        """The time and version of each acknowledged change that a node must enforce."""
        self._denied_tokens: set[str] = set()
        checker.entry_listeners.append(self._on_entry)
        checker.node_listeners.append(self._on_node)

    def _describe(self, table: UserTable) -> _Table:
        now = self._scheduler.now
        user = unpack_all(table.value).get(USER.encode())
        if user is None:
            return _Table(now, table.version, Rules())
        return _Table(now, table.version, self.rules[int(user.passwords[-1])], user.identity)

    # -- replication

    def _on_entry(self, applied: AppliedEntry) -> None:
        for key, entry in applied.change.items():
            if key.startswith(PREFIX.encode()) and entry:
                self.written_at.setdefault((key, entry.version), self._scheduler.now)
                for token in TOKEN.findall(str(entry.value)):
                    self._stored_at.setdefault(token, self._scheduler.now)
                self._check_tokens()
        users = applied.machine.cache.users
        if applied.group == GROUP and users[: len(self._last.digest) or None] != self._last.digest:
            table = UserTable.decode(users)
            before, after = unpack_all(self._last.value), unpack_all(table.value)
            changed = [x for x in {**before, **after} if before.get(x) != after.get(x)]
            if len(changed) > 1:
                self._scheduler.violation("ACL change overwrote another", f"it changed {changed}")
            self._last = table
            self._logged.append(self._describe(table))

    def _on_node(self, node: SimNode) -> None:
        table = node.users.table
        on_change = node.users.on_change
        self._adopted[node.name].append(self._describe(table))

        def traced_on_change() -> None:
            nonlocal table
            if node.users.table is not table:
                table = node.users.table
                self._on_adopted(node.name, table)
            on_change()

        node.users.on_change = traced_on_change

    def _on_adopted(self, node: str, table: UserTable) -> None:
        history = self._adopted[node]
        new = self._describe(table)
        if new.version < history[-1].version:
            self._scheduler.violation("older user table adopted", f"{node}: {new}")
        if history[-1].version <= NO_USERS:
            self._self_renewed_at[node] = new.since
        if history[-1].rules.number and new.identity != history[-1].identity:
            history.append(new._replace(rules=Rules()))  # the user was deleted in between
        if new.version != history[-1].version or new.rules != history[-1].rules:
            history.append(new)

    def _usable_until(self, node: str, version: int) -> float:
        """Return the latest time at which ``node`` may still use ``version`` of the user table."""
        replaced_at = next((x.since for x in self._logged if x.version > version), math.inf)
        return max(replaced_at, self._self_renewed_at[node]) + LEASE_S * CLOCK_MARGIN

    def begin_change(self, node: str, rules: Rules) -> Callable[[], None]:
        """Return a function that checks, on acknowledgment, that connected nodes have ``rules``."""
        nodes = self._cluster.nodes
        began = self._scheduler.now
        first = len(self._logged)
        is_change = rules.number or (self._logged and self._logged[-1].rules.number)
        if (server := nodes.get(node)) is None or not is_change:
            return lambda: None
        connections = server.connection_changes.copy()
        peers = [nodes[x] for x in server.peers.connected_nodes if x in nodes]
        peers = [x for x in peers if server.peers.connected(x.name) and x.peers.connected(node)]

        def on_acknowledged() -> None:
            version = next((x.version for x in self._logged[first:] if x.rules == rules), 0)
            timed_out = self._scheduler.now - began > ACK_TIMEOUT_S / CLOCK_MARGIN
            if timed_out or nodes.get(node) is not server:
                return
            connected = [
                x for x in peers if server.connection_changes[x.name] == connections[x.name]
            ]
            for each in (server, *connected) if connected else ():
                if nodes.get(each.name) is each:
                    self._acknowledged[each.name].append((self._scheduler.now, version))
                if each.users.table.version < version:
                    details = f"{node} replied before {each.name} had the rules {rules.number}"
                    self._scheduler.violation("ACL change acknowledged too early", details)

        return on_acknowledged

    # -- enforcement

    def _tables(self, node: str, since: float) -> list[_Table]:
        """Return the user tables that ``node`` has had since the time ``since``."""
        history = self._adopted[node]
        return history[max(0, sum(each.since < since for each in history) - 1) :]

    def check(
        self, node: str, since: float, needs: Sequence[Need], permitted: bool, request: object
    ) -> None:
        """Check a node's decision on ``request`` against its user tables since ``since``."""
        tables = self._tables(node, since)
        self._cluster.counts["ACL decisions checked"] += 1
        if permitted:
            usable = [x.rules for x in tables if since <= self._usable_until(node, x.version)]
            valid = all(any(rules.grants(need) for rules in usable) for need in needs)
        else:
            valid = any(not x.rules.grants(need) for x in tables for need in needs)
            self.on_denied(TOKEN.findall(str(request)))
        if not valid:
            self._scheduler.violation(
                "forbidden request permitted" if permitted else "permitted request denied",
                f"{request} on {node}, since {since:.6f} s, needs {needs}; the node had {tables}",
            )

    def check_queued(self, node: str, needs: Sequence[Need], request: str) -> None:
        """Check that a successful single-group write was still permitted when it was applied."""
        (token,) = TOKEN.findall(request)
        applied_at = self._stored_at.get(token, 0.0)
        version = max((x for at, x in self._acknowledged[node] if at < applied_at), default=0)
        later = [each.rules for each in self._adopted[node] if each.version >= version]
        if not any(all(map(rules.grants, needs)) for rules in later):
            details = f"{request} on {node} at {applied_at:.6f} s, after version {version}"
            self._scheduler.violation("queued write outlived its permission", details)

    def check_connection(self, node: str, logged_in_at: float, sent_at: float) -> None:
        """Report a served request if the user was deleted between the login and ``sent_at``."""
        for each in self._tables(node, logged_in_at):
            if logged_in_at < each.since < sent_at and not each.rules.number:
                details = f"{node} deleted the user at {each.since:.6f} s"
                self._scheduler.violation("connection outlived its user", details)

    def on_denied(self, tokens: Iterable[str]) -> None:
        """Record that the writes of ``tokens`` were denied, and so must have no effect."""
        self._denied_tokens.update(tokens)
        self._check_tokens()

    def _check_tokens(self) -> None:
        if applied := self._denied_tokens & self._stored_at.keys():
            self._denied_tokens -= applied
            self._scheduler.violation("denied write applied", f"{sorted(applied)}")
