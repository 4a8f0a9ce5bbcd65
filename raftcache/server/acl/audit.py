"""Audit log of logins, authentication failures, ACL denials and administrative changes.

Each event is counted for ``/metrics`` and, if ``audit_log`` is set, written to that file as a JSON
line. Authentication failures and denials are also kept for ``ACL LOG``. This module never receives
passwords or values, only the names of users, commands, keys and channels.

Clients can cause any number of logins, failures and denials, so those lines are rate limited per
user (``runtime.logs.RateLimit``). Changes are not rate limited.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from typing import Final

import msgspec

from raftcache.runtime.logs import RateLimit
lazy from raftcache.cluster.service import Service
lazy from raftcache.server.acl.client import ClientInfo

EVENTS: Final = ("login", "auth_failure", "denial", "change")
MAX_ENTRIES: Final = 128
"""Maximum length of ``ACL LOG``, equivalent to Redis's ``acllog-max-len``."""
GROUPED_ENTRIES: Final = 10
GROUPED_S: Final = 60.0
"""A repeat within this time is merged into one of the last ``GROUPED_ENTRIES``, as in Redis."""
MAX_NAME_BYTES: Final = 256
_PLACEHOLDER_FIELDS: Final = (
    "age=0 idle=0 db=0 sub=0 psub=0 multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0"
    " tot-mem=0"
)
"""Pads the ``client-info`` of other protocols, because Redis clients fail on a missing field."""

Name = str | bytes


@dataclass(slots=True)
class AclLogEntry:
    reason: str
    """``auth``, ``command``, ``key``, ``channel`` or ``database``."""
    context: str
    """``toplevel``, ``multi`` or ``lua``."""
    object: bytes
    username: bytes
    entry_id: int = 0
    count: int = 0
    client_info: str = ""
    created: float = 0.0
    updated: float = 0.0
    """Cluster time of the latest occurrence, in seconds."""

    @property
    def group_key(self) -> tuple[Name, ...]:
        return self.reason, self.context, self.object, self.username


class Audit:
    """A node's audit recorder. ``per_s`` limits the lines per second for each event and user."""

    def __init__(self, service: Service, per_s: int = 1) -> None:
        self._service = service
        self.write: Callable[[str], None] | None = None
        """Writes a line to the audit log; None if no file is configured."""
        self.entries: deque[AclLogEntry] = deque(maxlen=MAX_ENTRIES)
        """``ACL LOG`` entries, newest first."""
        self.counts: Counter[tuple[str, str, str]] = Counter()
        """Number of events since startup, by event type, protocol and denial reason."""
        self._next_entry_id = 0
        self._limits = {each: RateLimit(per_s, service.now) for each in EVENTS if each != "change"}

    def login(self, connection: ClientInfo, user: Name, method: str = "password") -> None:
        """Record a successful authentication. ``method`` is ``password`` or ``certificate``."""
        self._record("login", connection, user, method=method)

    def auth_failure(self, connection: ClientInfo, user: Name, info: str = "") -> None:
        """Record a failed authentication attempt.

        Args:
            user: The user name, or empty if no such user exists. An unknown name must not be
                logged, because it may be a password entered by mistake.
            info: The client's ``CLIENT LIST`` line, if it has one.
        """
        self._add_to_acl_log(
            AclLogEntry("auth", "toplevel", b"AUTH", _truncate(user)), connection, info
        )
        self._record("auth_failure", connection, user)

    def denial(
        self,
        connection: ClientInfo,
        user: Name,
        reason: str,
        resource: Name,
        context: str = "toplevel",
        info: str = "",
    ) -> None:
        """Record that access to ``resource`` was denied. ``reason`` is in ``user.REASONS``."""
        self._add_to_acl_log(
            AclLogEntry(reason, context, _truncate(resource), _truncate(user)), connection, info
        )
        self._record("denial", connection, user, reason=reason, object=resource, context=context)

    def change(self, connection: ClientInfo, user: Name, action: str, **fields: Name) -> None:
        """Record an administrative action, which includes reading all keys for a backup."""
        self._record("change", connection, user, action=action, **fields)

    def join(self, node: str, host: str) -> None:
        """Record that ``node``, which is not a member, has connected from ``host`` to join."""
        self._write("change", node, host, "peer", {"action": "join"})

    def reset(self) -> None:
        """Clear ``ACL LOG``."""
        self.entries.clear()

    def _add_to_acl_log(self, entry: AclLogEntry, connection: ClientInfo, info: str) -> None:
        now = self._service.wall()
        entries = self.entries
        for index, earlier in enumerate(islice(entries, GROUPED_ENTRIES)):
            if earlier.group_key == entry.group_key and now - earlier.updated <= GROUPED_S:
                entry = earlier
                del entries[index]
                break
        else:
            entry.entry_id = self._next_entry_id
            entry.created = now
            self._next_entry_id += 1
        entry.count += 1
        entry.updated = now
        entry.client_info = info or (
            f"id=0 addr={connection.address} laddr={connection.local_address}"
            f" name={connection.front_end} {_PLACEHOLDER_FIELDS}"
        )
        entries.appendleft(entry)

    def _record(self, event: str, connection: ClientInfo, user: Name, **fields: Name) -> None:
        self.counts[event, connection.front_end, str(fields.get("reason", ""))] += 1
        if self.write is not None:
            self._write(event, user, connection.address, connection.front_end, fields)

    def _write(
        self, event: str, user: Name, client: str, protocol: str, fields: Mapping[str, Name]
    ) -> None:
        if self.write is None:
            return
        limit = self._limits.get(event)
        suppressed = 0 if limit is None else limit.admit(_text(user))
        if suppressed is None:
            return
        time = datetime.fromtimestamp(self._service.wall(), UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {
            "time": time.replace("+00:00", "Z"),
            "node": self._service.name,
            "event": event,
            "user": _text(user),
            "client": client,
            "protocol": protocol,
        }
        line |= {field: _text(value) for field, value in fields.items()}
        if suppressed:
            line["suppressed"] = suppressed
        self.write(msgspec.json.encode(line).decode())


def _truncate(name: Name) -> bytes:
    return (name if isinstance(name, bytes) else name.encode(errors="replace"))[:MAX_NAME_BYTES]


def _text(name: Name) -> str:
    return _truncate(name).decode(errors="backslashreplace")
