"""Endpoints for point-in-time backups (``/v1/backups``) and restores (``/v1/restore``).

Keys are transferred in pages of records (``cache.engine.records``). Each request may be sent to any
node and is safe to retry.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftcache import __version__
from raftcache.cache.databases import DATABASES, name_of
from raftcache.cache.engine.records import Record, decode_page, encode_page, longest_value
from raftcache.cache.engine.sessions import RESTORE_PREFIX
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.keyspace.store import entry_bytes_at
from raftcache.cache.memory_errors import group_name
from raftcache.cache.ops import (
    ARC_SPLIT,
    REVOKED,
    Count,
    Idempotent,
    RaiseVersion,
    Read,
    Restore,
    Result,
    Status,
    Write,
)
from raftcache.cache.result_views import RestoredPage
from raftcache.cluster.backup.coordinator import BackupRejectedError, BackupUnavailableError
from raftcache.cluster.control.planner import hosted
from raftcache.cluster.messages import BackupStep
from raftcache.cluster.metadata import users
from raftcache.cluster.service import results_from_arcs
from raftcache.config.limits import FRAME_OVERHEAD_BYTES, MAX_GROUPS, Limits
from raftcache.server.acl import READ, WRITE, Access, RequiredPermissions, rules
from raftcache.server.acl.user import DEFAULT, DEFAULT_USER
from raftcache.server.http.endpoint import CACHE_CONTROL, EXAMPLE_NODE, Content, endpoint
from raftcache.server.http.problems import (
    BODY_PROBLEMS,
    OPERATION_PROBLEMS,
    RETRY_AFTER_S,
    ProblemError,
    ProblemType,
    bad_request,
    problem_for_result,
)
from raftcache.server.http.query import Query, TimeoutQuery
from raftcache.server.http.request import (
    caller_of,
    context_of,
    read_body,
    reject_if_revoked,
    require,
    scope_to_user,
    server_of,
    user_of,
)
from raftcache.server.http.responses import json_response
from raftcache.server.http.validation import describe_json_error

PAGE_TYPE: Final = "application/vnd.msgpack"
_MAX_USERS_BYTES: Final = 4 * users.MAX_BYTES
"""The body holds base64-encoded ACL rules, so it is larger than the stored user table."""
_RESTORE_COMMANDS: Final = (
    "flushall",
    "acl|setuser",
    "acl|deluser",
)
_INT64_MAX: Final = 2**63 - 1


class FrozenGroup(msgspec.Struct):
    """A group's point-in-time snapshot within a backup."""

    node: Annotated[
        str, Meta(description="ID of the node that holds this group's snapshot for the backup.")
    ]
    keys: Annotated[int, Meta(description="Approximate number of keys in this group's snapshot.")]


class SavedUser(msgspec.Struct, forbid_unknown_fields=True):
    """An ACL user in a backup."""

    line: Annotated[
        bytes,
        Meta(description="The ACL user's name and rules, in the format of a line of `ACL LIST`."),
    ]
    configured: Annotated[
        bool,
        Meta(
            description="Whether the ACL user also accepts the passwords from the node's settings."
            " Applies only to the user `default`."
        ),
    ] = False


class Backup(msgspec.Struct):
    """A backup in progress."""

    id: Annotated[str, Meta(description="ID with which to read, renew and end this backup.")]
    cluster: Annotated[str, Meta(description="Name of the cluster that is being backed up.")]
    release: Annotated[
        str, Meta(description="raftcache version of the node that started the backup.")
    ]
    time_ms: Annotated[
        int,
        Meta(
            description="Time of the backup's snapshot in Unix milliseconds, on the clock that all"
            " nodes share."
        ),
    ]
    timeout_s: Annotated[
        float,
        Meta(
            description="Seconds until the nodes release the backup's snapshots, unless the backup"
            " is renewed."
        ),
    ]
    groups: Annotated[
        list[FrozenGroup],
        Meta(description="The backup's snapshot of each Raft group, indexed by group ID."),
    ]
    users: Annotated[
        list[SavedUser] | None,
        Meta(description="ACL users in the backup; null if the caller may not run `ACL LIST`."),
    ]
    version: Annotated[
        int, Meta(description="Highest key version (ETag) in any group at the time of the backup.")
    ]
    users_version: Annotated[
        int,
        Meta(
            description="Version of the ACL user table at the time of the backup. A restore uses"
            " it to detect later changes to the users."
        ),
    ]
    used_bytes: Annotated[
        int, Meta(description="Approximate memory that the keys use, without copies, in bytes.")
    ]


class PageQuery(TimeoutQuery, frozen=True, kw_only=True):
    group: Annotated[
        int, Meta(ge=0, lt=MAX_GROUPS, description="ID of the Raft group whose snapshot to read.")
    ]
    node: Annotated[
        str,
        Meta(
            max_length=255,
            description="ID of the node that holds the group's snapshot, as returned when the"
            " backup was started.",
        ),
    ]
    page: Annotated[
        int,
        Meta(
            ge=0,
            le=_INT64_MAX,
            description="Number of the page to read from the group's snapshot, starting at 0."
            " Pages must be requested in order.",
        ),
    ]


class NodeCapacity(msgspec.Struct):
    """The memory that a node has for the keys of its Raft groups."""

    id: str
    """Node ID."""
    capacity_bytes: int
    """Memory that the groups share, in bytes."""
    groups: list[int]
    """IDs of the groups that have a replica on the node."""


class RestoreTarget(msgspec.Struct):
    """Contents, capacity and limits of the cluster, for planning a restore."""

    keys: Annotated[
        int, Meta(description="Number of keys that the cluster currently stores, in all databases.")
    ]
    time_ms: Annotated[
        int,
        Meta(description="Current time in Unix milliseconds, on the clock that all nodes share."),
    ]
    groups: int
    """Number of Raft groups."""
    nodes: list[NodeCapacity]
    """The nodes that host replicas."""
    colocate_prefixes: list[str]
    """The cluster's ``colocate_prefixes``, which determine the group of each key."""
    entry_bytes: int
    """Bytes that each key counts toward the capacity, in addition to its name and value."""
    max_key_bytes: int
    """Maximum length of a key, in bytes."""
    max_value_bytes: int
    """Maximum size of a value, in bytes."""
    max_page_bytes: int
    """Maximum size of a backup page that the node accepts in one restore request, in bytes."""
    denied: Annotated[
        list[str],
        Meta(
            description="Redis commands that a restore needs but that the caller's ACL rules do"
            " not allow."
        ),
    ]
    users_file: Annotated[
        bool,
        Meta(
            description="Whether the `users_file` setting defines the ACL users, in which case"
            " they cannot be restored."
        ),
    ]
    users_version: Annotated[
        int,
        Meta(
            description="Current version of the cluster's ACL user table; 0 if it was never"
            " written."
        ),
    ]


class RestoreQuery(TimeoutQuery, frozen=True, kw_only=True):
    session: Annotated[
        str,
        Meta(
            pattern="^[0-9A-Za-z-]{1,64}$",
            description="Random ID that the client chooses for one restore and sends with all of"
            " its pages. Together with `time`, it makes retries safe.",
        ),
    ]
    time: Annotated[
        int,
        Meta(
            ge=0,
            le=_INT64_MAX,
            description="Unix time of this page's first attempt in microseconds, as in"
            " `Idempotency-Time`. It must increase with each new page, and stay the same for a"
            " retry.",
        ),
    ]
    evict: Annotated[
        bool,
        Meta(
            description="Evict existing keys if there is not enough free memory for the restored"
            " keys."
        ),
    ] = False


class VersionQuery(TimeoutQuery, frozen=True, kw_only=True):
    version: Annotated[
        int,
        Meta(
            ge=0,
            le=_INT64_MAX,
            description="Highest key version in the backup, from the `version` field that `POST"
            " /v1/backups` returned.",
        ),
    ]


class UsersQuery(TimeoutQuery, frozen=True):
    replace: Annotated[
        bool, Meta(description="Delete all ACL users that are not in the backup, except `default`.")
    ] = False
    version: Annotated[
        int,
        Meta(
            ge=0,
            le=_INT64_MAX,
            description="Version of the ACL user table in the backup, from the `users_version`"
            " field that `POST /v1/backups` returned.",
        ),
    ] = 0
    overwrite: Annotated[
        bool,
        Meta(
            description="Restore the ACL users even if the cluster's users have changed since the"
            " backup."
        ),
    ] = False


class RestoreResponse(msgspec.Struct):
    """Result of restoring a page."""

    lost: Annotated[
        int,
        Meta(
            description="Number of backup records in the page that were not restored. A large key"
            " is split into several records, which can span pages. Its later records are skipped"
            " if the key was evicted or modified after its earlier records were restored."
        ),
    ]


@contextlib.contextmanager
def _as_problems() -> Iterator[None]:
    try:
        yield
    except BackupUnavailableError as error:
        headers = {"Retry-After": str(RETRY_AFTER_S)}
        raise ProblemError(
            ProblemType.UNAVAILABLE,
            f"The backup or restore cannot proceed now: {error}.",
            headers=headers,
        ) from None
    except BackupRejectedError as error:
        raise ProblemError(ProblemType.BACKUP_GONE, f"{error}.") from None


def _backup_id(request: web.Request) -> str:
    return request.match_info["backup"][:64].encode("ascii", "replace").decode()


@endpoint(
    "beginBackup",
    "POST /v1/backups",
    acl_command="backup",
    all_keys=READ,
    audited=True,
    responses={200: Content(Backup, "The backup has started", CACHE_CONTROL)},
    problems=(ProblemType.UNAVAILABLE,),
)
async def begin_backup(request: web.Request, query: TimeoutQuery) -> web.Response:
    """Start a backup.

    Takes a consistent point-in-time snapshot of all groups. The snapshot is released after
    `backup_timeout` unless the backup is renewed.
    """
    service = server_of(request).service
    with _as_problems():
        snapshot = await service.backups.begin(context_of(request, query).deadline)
    if caller_of(request).revoked:
        service.backups.broadcast_step(snapshot.backup, BackupStep.DROP)
        raise problem_for_result(REVOKED)
    saved = None
    table = users.UserTable.decode(snapshot.groups[users.GROUP].users)
    if _is_allowed(request, "acl|list"):
        stored = table.value
        saved = await service.runtime.in_thread(partial(_saved_users, stored)) if stored else []
    groups = zip(snapshot.nodes, snapshot.groups, strict=True)
    status = service.reporter.status()
    backup = Backup(
        snapshot.backup,
        status.cluster,
        __version__,
        int(service.wall() * 1000),
        server_of(request).limits.backup_timeout,
        [FrozenGroup(node, group.keys) for node, group in groups],
        saved,
        max(group.version for group in snapshot.groups),
        table.version,
        sum(group.bytes for group in status.memory.groups),
    )
    return json_response(backup)


def _is_allowed(request: web.Request, command: str) -> bool:
    return user_of(request).denial(RequiredPermissions(command)) is None


def _saved_users(value: bytes) -> list[SavedUser]:
    existing = rules.unpack_all(value).values()
    return [SavedUser(rules.describe(user), user.configured) for user in existing]


@endpoint(
    "getBackupPage",
    "GET /v1/backups/{backup}",
    acl_command="backup",
    all_keys=READ,
    examples={"backup": "example-backup", "group": 0, "node": EXAMPLE_NODE, "page": 0},
    responses={
        200: Content(
            PAGE_TYPE,
            "A page of the group's snapshot, with keys and values in the backup format",
            CACHE_CONTROL,
        ),
        204: Content(None, "The group's snapshot has no more pages", CACHE_CONTROL),
    },
    problems=(ProblemType.UNAVAILABLE, ProblemType.BACKUP_GONE),
)
async def backup_page(request: web.Request, query: PageQuery) -> web.Response:
    """Get a page of a backup.

    The pages of a group must be read in order. To retry, request the most recent page again.

    Take `backup` and `node` from the response of `POST /v1/backups`. Any other backup ID, such as
    the example, returns 410.
    """
    with _as_problems():
        page = await server_of(request).service.backups.page(
            _backup_id(request),
            query.node,
            query.group,
            query.page,
            context_of(request, query).deadline,
        )
    if page is None:
        return web.Response(status=204)
    return web.Response(headers={"Content-Type": PAGE_TYPE}, body=page)


@endpoint(
    "renewBackup",
    "PUT /v1/backups/{backup}",
    acl_command="backup",
    all_keys=READ,
    examples={"backup": "example-backup"},
    responses={
        204: Content(None, "All nodes were notified to keep their snapshots for this backup")
    },
)
async def renew_backup(request: web.Request, query: Query) -> web.Response:
    """Renew a backup.

    Keeps the snapshot for another `backup_timeout`, counted from now.
    """
    server_of(request).service.backups.broadcast_step(_backup_id(request), BackupStep.RENEW)
    return web.Response(status=204)


@endpoint(
    "endBackup",
    "DELETE /v1/backups/{backup}",
    acl_command="backup",
    all_keys=READ,
    examples={"backup": "example-backup"},
    responses={
        204: Content(None, "All nodes were notified to release their snapshots for this backup")
    },
)
async def end_backup(request: web.Request, query: Query) -> web.Response:
    """End a backup.

    Releases the snapshot on all nodes.
    """
    server_of(request).service.backups.broadcast_step(_backup_id(request), BackupStep.DROP)
    return web.Response(status=204)


@endpoint(
    "getRestoreTarget",
    "GET /v1/restore",
    acl_command="restore-backup",
    all_keys=WRITE,
    responses={200: Content(RestoreTarget, headers=CACHE_CONTROL)},
    problems=OPERATION_PROBLEMS,
)
async def restore_target(request: web.Request, query: TimeoutQuery) -> web.Response:
    """Get the cluster's contents and capacity.

    Use this before a restore to check that the backup fits.
    """
    service = server_of(request).service
    limits = server_of(request).limits
    if not service.topology.member_list.revision:  # the memory budgets are also unknown
        with _as_problems():
            raise BackupUnavailableError("this node has not received the membership list yet")
    results = await _in_all_groups(request, query, *map(Count, range(DATABASES)))
    placement = service.topology.placement[: service.topology.slots.groups]
    target = RestoreTarget(
        sum(result.number for result in results),
        int(service.wall() * 1000),
        len(placement),
        [
            NodeCapacity(
                node,
                service.budgets.capacity(node),
                [group for group, nodes in enumerate(placement) if node in nodes],
            )
            for node in hosted(placement)
        ],
        [*service.topology.colocate_prefixes],
        entry_bytes_at(service.topology.member_list.cluster_version),
        limits.max_key_bytes,
        limits.max_value_bytes,
        _max_page_bytes(limits),
        [command for command in _RESTORE_COMMANDS if not _is_allowed(request, command)],
        server_of(request).context.access.reload is not None,
        _users_version(service.users.table),
    )
    return json_response(target)


def _users_version(table: users.UserTable) -> int:
    return table.version if table.version > users.NO_USERS else 0


def _max_page_bytes(limits: Limits) -> int:
    return max(limits.max_payload_bytes, FRAME_OVERHEAD_BYTES)


@endpoint(
    "restoreVersion",
    "PUT /v1/restore/version",
    acl_command="restore-backup",
    all_keys=WRITE,
    audited=True,
    examples={"version": 0},
    responses={
        204: Content(None, "All subsequent writes get higher versions than the keys in the backup")
    },
    problems=OPERATION_PROBLEMS,
)
async def restore_version(request: web.Request, query: VersionQuery) -> web.Response:
    """Advance the version counters.

    Raises each group's counter for key versions above the versions in a backup, so that ETags are
    not reused after the restore.
    """
    await _in_all_groups(request, query, RaiseVersion(query.version))
    return web.Response(status=204)


@endpoint(
    "restore",
    "POST /v1/restore",
    acl_command="restore-backup",
    all_keys=WRITE,
    audited=True,
    body=Content(
        PAGE_TYPE,
        "A backup page, as returned by `getBackupPage`. Defaults to an empty page.",
        required=False,
    ),
    examples={"session": "example-restore", "time": 0},
    responses={
        200: Content(RestoreResponse, "The keys in the backup page were restored", CACHE_CONTROL)
    },
    problems=(
        *BODY_PROBLEMS,
        *OPERATION_PROBLEMS,
        ProblemType.IDEMPOTENCY_MISMATCH,
        ProblemType.KEY_TOO_LARGE,
        ProblemType.VALUE_TOO_LARGE,
        ProblemType.BATCH_TOO_LARGE,
        ProblemType.EXCEEDS_BUDGET,
        ProblemType.OUT_OF_MEMORY,
        ProblemType.TIME_SUPERSEDED,
        ProblemType.TIME_REJECTED,
    ),
)
async def restore(request: web.Request, query: RestoreQuery) -> web.Response:
    """Restore a page of a backup.

    Each group stores its own keys from the page exactly once. After an error, some groups may
    already have done so; resend the page with the same `session` and `time`.
    """
    service = server_of(request).service
    limits = server_of(request).limits
    body = await read_body(request, _max_page_bytes(limits), ProblemType.BATCH_TOO_LARGE, query)
    await service.tick.pause()
    try:
        records = decode_page(body) if body else []
    except ValueError as error:
        raise bad_request(f"The body is not a valid backup page: {error}.") from None
    await service.tick.pause()
    records = [*_within_limits(records, limits, int(service.wall() * 1000))]
    # A partly stored page cannot be redated, so the sessions of clients must not displace it.
    session = RESTORE_PREFIX + scope_to_user(request, query.session.encode())
    whole = sha256(body).digest()
    results = [ARC_SPLIT]
    while ARC_SPLIT in results:
        slots = service.topology.slots
        parts = dict[int, list[Record]]()
        ops = {}
        for group, record in zip(slots.groups_of([x.key for x in records]), records, strict=True):
            parts.setdefault(group, []).append(record)
        for group, part in parts.items():
            op = Restore(part[0].key, encode_page(part), query.evict, whole)
            ops[slots.arcs[group]] = Idempotent(session, query.time, op)
        results = await _store_page(request, query, ops)
    try:
        _check(results)
    except ProblemError as error:
        if error.kind is not ProblemType.UNAVAILABLE or len(results) == 1:
            raise
        raise ProblemError(
            ProblemType.OUTCOME_UNKNOWN,
            "The page may be partly restored, because a group is unavailable. Send it again with"
            " the same session and time.",
        ) from None
    return json_response(RestoreResponse(sum(RestoredPage(result).skipped for result in results)))


async def _store_page(
    request: web.Request, query: TimeoutQuery, ops: Mapping[Arc, Write]
) -> list[Result]:
    service = server_of(request).service

    def submit(arc: Arc) -> asyncio.Future[Sequence[Result]]:
        return results_from_arcs(service, context_of(request, query), ops[arc], (arc,), halve=False)

    results = [(await future)[0] for future in [*map(submit, ops)]]
    if any(result.status is Status.OUT_OF_MEMORY for result in results):
        # The groups may have competed for the last free memory, so let them take turns.
        results = []
        for arc in ops:
            results += await submit(arc)
            if results[-1].status is Status.OUT_OF_MEMORY:
                break
    return results


def _within_limits(records: Sequence[Record], limits: Limits, now_ms: int) -> Iterator[Record]:
    """Yield the records within the size limits. An oversized one is an error unless expired."""
    for record in records:
        key = len(name_of(record.key))
        value = longest_value(record)
        if key <= limits.max_key_bytes and value <= limits.max_value_bytes:
            yield record
        elif not 0 < record.expires_ms <= now_ms:
            kind, field, size, limit = (
                (ProblemType.KEY_TOO_LARGE, "key", key, limits.max_key_bytes)
                if key > limits.max_key_bytes
                else (ProblemType.VALUE_TOO_LARGE, "value", value, limits.max_value_bytes)
            )
            raise ProblemError(
                kind,
                f"The page was not restored: a {field} has {size} bytes, but max_{field}_bytes is"
                f" {limit}.",
            )


@endpoint(
    "restoreUsers",
    "PUT /v1/restore/users",
    acl_command="acl|setuser",
    audited=True,
    body=Content(
        list[SavedUser],
        "The ACL users to restore, from the `users` field that `POST /v1/backups` returned.",
        example=[],
    ),
    responses={204: Content(None, "All nodes enforce the restored users")},
    problems=(
        *BODY_PROBLEMS,
        *OPERATION_PROBLEMS,
        ProblemType.BATCH_TOO_LARGE,
        ProblemType.CHANGE_REJECTED,
    ),
)
async def restore_users(request: web.Request, query: UsersQuery) -> web.Response:
    """Restore the users of a backup.

    Existing users with the same names are replaced.
    """
    service = server_of(request).service
    body = await read_body(request, _MAX_USERS_BYTES, ProblemType.BATCH_TOO_LARGE, query)
    required = [*map(RequiredPermissions, ["acl|setuser", *["acl|deluser"] * query.replace])]
    require(request, *required)
    if server_of(request).context.access.reload is not None:
        raise ProblemError(
            ProblemType.CHANGE_REJECTED,
            "No users were restored: the cluster's users are defined by users_file.",
        )
    edit = partial(
        _merge_users, server_of(request).context.access, body, query.replace, service.random_int()
    )

    async def merge(before: users.UserTable) -> bytes:
        # Check again, or a queued restore could undo the revocation of its own user.
        reject_if_revoked(request)
        value: bytes = await service.runtime.in_thread(partial(edit, before.value))
        if value != before.value and _users_version(before) > query.version and not query.overwrite:
            text = (
                "No users were restored: the cluster's users have changed since the backup. Set"
                " overwrite=true to restore them anyway, including revoked permissions."
            )
            raise ProblemError(ProblemType.CHANGE_REJECTED, text)
        return value

    try:
        result = await service.users.change(context_of(request, query), merge)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        reason = describe_json_error(error, body, "user")
        raise bad_request(f"No users were restored: {reason}.") from None
    if result.status is Status.TOO_LARGE:
        text = f"No users were restored: the user table would exceed {users.MAX_BYTES} bytes."
        raise ProblemError(ProblemType.BATCH_TOO_LARGE, text)
    if result.status is not Status.OK:
        raise problem_for_result(result)
    return web.Response(status=204)


def _merge_users(
    access: Access, body: bytes, delete_others: bool, identity: int, before: bytes
) -> bytes:
    """Merge the users in ``body`` into the serialized table ``before`` and return the result.

    ``default`` is left unchanged if restoring it would turn authentication off. New users get
    ``identity``. Existing users keep theirs, so that their clients stay authenticated.
    """
    old = rules.unpack_all(before)
    new = {name: user for name, user in old.items() if name == DEFAULT or not delete_others}
    for saved in msgspec.json.decode(body, type=list[SavedUser]):
        parsed = rules.parse_file(saved.line, "restored user", rules.split_description)
        for name, user in parsed.items():
            existing = old.get(name, DEFAULT_USER if name == DEFAULT else None)
            user = replace(
                user,
                configured=saved.configured and name == DEFAULT,
                identity=identity if existing is None else existing.identity,
            )
            if name != DEFAULT or not access.would_disable_auth(user):
                new[name] = user
    return rules.pack_all(new)


async def _in_all_groups(
    request: web.Request, query: TimeoutQuery, *ops: Read | Write
) -> list[Result]:
    service = server_of(request).service
    context = context_of(request, query)
    arcs = service.topology.slots.arcs
    futures = [results_from_arcs(service, context, op, arcs) for op in ops]
    return _check([result for future in futures for result in await future])


def _check(results: list[Result]) -> list[Result]:
    """Return ``results``, or raise ``ProblemError`` if one is a failure."""
    failed = [result for result in results if result.status is not Status.OK]
    if full := [result for result in failed if result.status is Status.OUT_OF_MEMORY]:
        raise ProblemError(
            ProblemType.OUT_OF_MEMORY,
            f"{group_name(full[0])} does not have enough free memory for its keys in this backup"
            " page. Add memory or nodes.",
        )
    if failed:
        raise problem_for_result(failed[0])
    return results
