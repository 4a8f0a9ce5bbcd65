"""Backup verification and restore.

A restore reads the backup twice. The first pass verifies the file and checks that the cluster has
enough capacity. The second pass stores each page exactly once.

A page evicts no keys, unless the backup has filled the cluster. That happens if it fits into the
capacity, but not beside the headroom of read leases or near cache keys (``Cache.headroom``). The
backup of a full cache of release 0.1 is an example, because it includes condemned keys.
"""

import secrets
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import batched
from typing import Any, Final, NamedTuple

import msgspec

from raftcache.cache import version_9
from raftcache.cache.databases import name_of
from raftcache.cache.engine.records import (
    Record,
    StringRecord,
    encode_page,
    is_first,
    longest_value,
)
from raftcache.cache.keyspace.ring import POINTS, parent_of
from raftcache.cluster.slots import SlotMap
from raftcache.common.units import format_bytes
from raftcache.config.limits import BUDGET_UNITS_PER_SHARE
from raftcache.tools.backup import storage
from raftcache.tools.backup.file import BackupHeader, BackupReader
from raftcache.tools.backup.nodes import MIN_BYTES_PER_S, FailoverClient, check_response
from raftcache.tools.backup.progress import BackupProgress
from raftcache.tools.errors import EXIT_UNKNOWN, BackupError
from raftcache.tools.formatting import format_list, pluralize
from raftcache.tools.http_client import HttpResponse

_PAGE_TYPE: Final = "application/vnd.msgpack"
_FULL: Final = 7 / 8
"""Fraction of a node's capacity that a backup must have filled before it may evict its own keys."""
_PARTS: Final = 32


class RestoreOptions(NamedTuple):
    replace: bool = False
    merge: bool = False
    evict: bool = False
    users: bool = False
    overwrite_users: bool = False


def verify(location: str, progress: BackupProgress, max_page_bytes: int = 0) -> str:
    """Read and verify a complete backup, and return a one-line summary.

    Raises:
        BackupError: The backup is unreadable, truncated or corrupt.
    """
    try:
        with storage.open_for_reading(location, seekable=False) as source:
            reader = BackupReader(source.read, source.name)
            for _ in reader.pages(max_page_bytes):
                progress.show("verifying", reader.keys, reader.bytes)
    finally:
        progress.clear()
    _report_unsupported(reader, progress)
    return f"{source.name} is valid: {_describe_contents(reader.keys, reader.header)}."


def _describe_contents(keys: int, header: BackupHeader, users: bool = True) -> str:
    timestamp = datetime.fromtimestamp(header.time_ms // 1000, UTC).strftime(
        "%Y-%m-%d %H:%M:%S UTC"
    )
    parts = [pluralize(keys, "key")]
    if users and header.users:
        parts.append(pluralize(len(header.users), "user"))
    return f"{format_list(parts)} from cluster {header.cluster!r} as of {timestamp}"


def restore(
    nodes: FailoverClient, location: str, options: RestoreOptions, progress: BackupProgress
) -> str:
    """Restore the backup at ``location`` into the cluster and return a summary.

    Raises:
        BackupError: The restore failed. If ``code`` is ``EXIT_UNKNOWN``, the cluster may contain
            part of the backup.
    """
    started = time.monotonic()
    try:
        with storage.open_for_reading(location, seekable=True) as source:
            reader = BackupReader(source.read, source.name)
            if options.users and reader.header.users is None:
                raise BackupError(
                    f"{source.name} contains no users: it was created without permission to run"
                    " ACL LIST"
                )
            target = _check_target(nodes, reader.header, options)
            requirements = RestoreRequirements(target)
            page_limit = target["max_page_bytes"]
            for page, records in reader.pages(page_limit):
                requirements.add(page, records)
                progress.show("verifying", reader.keys, reader.bytes)
            # Fetch the cluster's state again, since it may have changed during verification.
            target = _check_target(nodes, reader.header, options)
            requirements.check(target, options.evict)
            source.rewind()
            second_reader = BackupReader(source.read, source.name)
            keeps_other_keys = target["keys"] and not options.replace
            may_fill = requirements.fills(target) and not keeps_other_keys
            restorer = Restorer(nodes, options.evict, target if may_fill else None)
            key_count = _write_to_cluster(
                nodes, restorer, second_reader, page_limit, reader.keys, options, progress
            )
    finally:
        progress.clear()
    restored = _describe_contents(requirements.keys, reader.header, options.users)
    lines = [f"Restored {restored} in {time.monotonic() - started:.1f} s."]
    if expired := reader.keys - requirements.keys:
        lines.append(f"Skipped {pluralize(expired, 'expired key')}.")
    if reader.header.users and not options.users:
        lines.append(
            f"Skipped {pluralize(len(reader.header.users), 'user')}; use --users to restore users."
        )
    if restorer.evict:
        reason = "" if options.evict else "The cache is full, so some keys may have been evicted. "
        lines.append(f"{reason}The cluster now has {pluralize(key_count, 'key')}.")
    _report_unsupported(reader, progress)
    return "\n".join(lines)


def _report_unsupported(reader: BackupReader, progress: BackupProgress) -> None:
    if fields := reader.field_ttls.lost_ttls:
        progress.log(
            f"hash field TTLs are not supported, so {pluralize(fields, 'field')} will not expire"
        )
    if reader.libraries:
        progress.log(
            "Redis Functions are not supported, so the backup's function libraries"
            f" ({reader.libraries}) cannot be restored; use EVAL instead"
        )


def _check_target(
    nodes: FailoverClient, header: BackupHeader, options: RestoreOptions
) -> Mapping[str, Any]:
    """Check the preconditions for a restore and return the response to ``GET /v1/restore``."""
    target: Mapping[str, Any] = nodes.request_ok("GET", "/v1/restore").json
    if target["keys"] and not (options.replace or options.merge):
        contents = pluralize(target["keys"], "key")
        raise BackupError(
            f"the cluster is not empty: it contains {contents}. Use --replace to delete the"
            " existing data, or --merge to keep it"
        )
    if options.users and target["users_file"]:
        raise BackupError("cannot use --users: the cluster loads its users from users_file")
    if (
        options.users
        and target["users_version"] > header.users_version
        and not options.overwrite_users
    ):
        raise BackupError(
            "the cluster's users have changed since the backup, so --users could restore revoked"
            " permissions. Add --overwrite-users to do so anyway. Nothing was written"
        )
    needed = {
        "flushall": options.replace,
        "acl|setuser": options.users,
        "acl|deluser": options.users and options.replace,
    }
    if missing := [f"+{command}" for command in target["denied"] if needed.get(command)]:
        raise BackupError(
            f"permission denied: the user also needs {format_list(missing)}. Nothing was written"
        )
    return target


class RestoreRequirements:
    """The capacity and size limits that a cluster needs to restore a backup."""

    def __init__(self, target: Mapping[str, Any]) -> None:
        self._slots = SlotMap(POINTS, target["colocate_prefixes"])
        self._now_ms = target["time_ms"]
        self._entry_bytes = target.get("entry_bytes", version_9.ENTRY_BYTES)  # 0.1 omits it
        self._bytes: Counter[int] = Counter()
        """Required memory by group of the finest map, because groups may split before ``check``."""
        self._max_key_bytes = self._max_value_bytes = self._max_page_bytes = 0
        self.keys = 0
        """Number of keys that have not expired."""

    def add(self, page: bytes, records: Sequence[Record]) -> None:
        """Account for one page, whose decoded contents are ``records``."""
        self._max_page_bytes = max(self._max_page_bytes, len(page))
        unexpired = [each for each in records if not 0 < each.expires_ms <= self._now_ms]
        self._max_value_bytes = max(
            self._max_value_bytes, max(map(longest_value, unexpired), default=0)
        )
        live = [*filter(is_first, unexpired)]
        self.keys += len(live)
        groups = self._slots.groups_of([each.key for each in live])
        for group, record in zip(groups, live, strict=True):
            size = len(record.value) if isinstance(record, StringRecord) else record.size
            self._bytes[group] += self._entry_bytes + len(record.key) + size
            if len(record.key) > self._max_key_bytes:
                self._max_key_bytes = max(self._max_key_bytes, len(name_of(record.key)))

    def check(self, target: Mapping[str, Any], evict: bool) -> None:
        """Raise ``BackupError`` above a size limit or, without ``evict``, a node's capacity."""
        for kind, size, limit, setting in (
            ("key", self._max_key_bytes, target["max_key_bytes"], "max_key_bytes"),
            ("value", self._max_value_bytes, target["max_value_bytes"], "max_value_bytes"),
            ("page", self._max_page_bytes, target["max_page_bytes"], "max_batch_bytes"),
        ):
            if size > limit:
                remedy = f"{setting} is fixed" if kind == "key" else f"raise {setting}"
                raise BackupError(
                    f"the backup contains a {kind} of {size:,} bytes, but the cluster's limit is"
                    f" {limit:,}; {remedy}. Nothing was written"
                )
        for node, needed, capacity in () if evict else self._usage(target):
            if needed > capacity:
                raise BackupError(
                    f"the backup does not fit: node {node} needs {format_bytes(needed)} but"
                    f" is limited to {format_bytes(capacity)}; add memory or a node, or use"
                    " --evict. Nothing was written"
                )

    def fills(self, target: Mapping[str, Any]) -> bool:
        """Return whether the pages so far leave little of some node's capacity."""
        return any(needed > _FULL * capacity for _, needed, capacity in self._usage(target))

    def _usage(self, target: Mapping[str, Any]) -> Iterator[tuple[str, int, int]]:
        """Yield each node's ID, the bytes that it needs, and its capacity."""
        sizes = self._bytes.copy()
        for group in reversed(range(target["groups"], POINTS)):
            sizes[parent_of(group)] += sizes[group]
        for node in target["nodes"]:
            capacity = node["capacity_bytes"]
            groups = node["groups"]
            least = capacity // len(groups) // BUDGET_UNITS_PER_SHARE  # even for an empty group
            yield node["id"], sum(max(least, sizes[group]) for group in groups), capacity


class Restorer:
    """A writer that stores the pages of a backup in a cluster, in order.

    With ``target``, it sets ``evict`` once the backup has filled that cluster.
    """

    def __init__(
        self, nodes: FailoverClient, evict: bool, target: Mapping[str, Any] | None
    ) -> None:
        self._nodes = nodes
        self.evict = evict
        self._target = target
        self._written = None if target is None else RestoreRequirements(target)
        self._session = secrets.token_hex(16)
        self._date_us = 0
        self._clock_offset_us: int | None = None
        """The cluster time at which the monotonic clock read 0."""

    def store(self, page: bytes, records: Sequence[Record]) -> None:
        """Store the next page, or raise ``BackupError``."""
        if self._written is not None:
            self._written.add(page, records)
        response = self._send(page)
        if response.status == 507 and not self.evict and self._is_full():
            self._store_in_parts(records)
        else:
            self._check(response)

    def _is_full(self) -> bool:
        return bool(self._written and self._target and self._written.fills(self._target))

    def _store_in_parts(self, records: Sequence[Record]) -> None:
        """Store as much as fits before evicting, because a large write evicts more than it needs.

        Some groups may already have stored their records. Repeating those changes nothing.
        """
        for part in batched(records, len(records) // _PARTS + 1, strict=False):
            page = encode_page(part)
            response = self._send(page)
            if response.status == 507 and not self.evict:
                self.evict = True
                response = self._send(page)
            self._check(response)

    def _check(self, response: HttpResponse) -> None:
        if response.status == 507:
            hint = "No more keys can be evicted." if self.evict else "Alternatively, use --evict."
            raise BackupError(f"the backup does not fit: {response.detail} {hint}")
        if check_response(response).json["lost"] and not self.evict:
            raise BackupError("a large key was changed or evicted while it was being restored")

    def _send(self, page: bytes) -> HttpResponse:
        if self._clock_offset_us is not None:
            self._date_us = max(
                self._date_us + 1, self._clock_offset_us + time.monotonic_ns() // 1000
            )
        query = f"session={self._session}&time={self._date_us}&evict={self.evict}".lower()
        if len(page) > MIN_BYTES_PER_S:
            query += f"&timeout={min(60, 5 + len(page) // MIN_BYTES_PER_S)}"
        response = self._nodes.request("POST", f"/v1/restore?{query}", page, _PAGE_TYPE)
        if response.status == 409 and self._clock_offset_us is None:  # every group rejects date 0
            self._clock_offset_us = response.json["time_us"] - time.monotonic_ns() // 1000
            return self._send(page)
        return response


def _write_to_cluster(
    nodes: FailoverClient,
    restorer: Restorer,
    reader: BackupReader,
    page_limit: int,
    total: int,
    options: RestoreOptions,
    progress: BackupProgress,
) -> int:
    """Write the backup to the cluster and return the resulting number of keys."""
    try:
        nodes.request_ok("PUT", f"/v1/restore/version?version={reader.header.version}")
        if options.replace:
            # An abandoned attempt to flush could take effect later and delete the restored data.
            check_response(nodes.request("POST", "/v1/flush?locks=true", at_most_once=True))
        for page, records in reader.pages(page_limit):
            restorer.store(page, records)
            progress.show("restoring", reader.keys, reader.bytes, total)
        key_count: int = nodes.request_ok("GET", "/v1/restore").json["keys"]
        if options.users:  # last, because this may revoke the current user's permissions
            query = f"version={reader.header.users_version}&overwrite={options.overwrite_users}"
            path = f"/v1/restore/users?replace={options.replace}&{query}".lower()
            nodes.request_ok(
                "PUT", path, msgspec.json.encode(reader.header.users), "application/json"
            )
        return key_count
    except (BackupError, KeyboardInterrupt) as error:
        flag = "--merge" if options.merge else "--replace"
        raise BackupError(
            f"{str(error) or 'interrupted'}\nthe backup may be partially restored; run the"
            f" restore again with {flag}",
            EXIT_UNKNOWN,
        ) from None
