"""A model of the HTTP API, based on its documentation.

The model does not predict version numbers. It accepts the version that the node returns for a
write, provided that it exceeds all earlier ones.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any, Final

from jepsen_like.clients.http_connection import Response
from jepsen_like.simulation.commands.keyspace_state import (
    CommandError,
    Expiry,
    KeyspaceState,
    ModelEntry,
)
from jepsen_like.simulation.commands.redis_model import INT64, parse_int

EXCLUDED: Final = {
    "/docs/swagger-ui-bundle.js": "a static file whose transfer would dominate the run time",
    "/docs/swagger-ui.css": "a static file whose transfer would dominate the run time",
    "/v1/commands": "forwards commands to the Redis front end, which has its own test clients",
    "/v1/watch": "covered by the watch workload",
    "/v1/leases": "covered by the near cache workload",
    "/v1/flush": "deletes the keys of all other clients",
    "/v1/backups": "covered by the backup workload",
    "/v1/backups/{backup}": "covered by the backup workload",
    "/v1/restore": "replaces the keys of other clients",
    "/v1/restore/version": "only used while restoring a backup",
    "/v1/restore/users": "changes the permissions of all other clients",
    "/v1/cluster/bootstrap": "the simulated operator bootstraps every cluster",
    "/v1/cluster/groups/{group}/skip-entry": "discards a committed entry",
    "/v1/cluster/force-recovery": "can discard acknowledged writes",
    "/v1/cluster/groups/{group}/transfer": "covered by fault injection",
    "/v1/cluster/members/{ids}": "covered by fault injection",
}
"""Paths that the model-based HTTP client does not request, with the reason."""
LIST_PATH: Final = "/v1/keys"


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """A single-key request, a batch or a request on a key prefix.

    ``method`` is an HTTP method or one of these pseudo-methods: ``INCR``, ``EXPIRE`` and
    ``RELEASE`` for a ``POST`` with that action, ``BATCH`` for a batch, and ``CHECK`` for that
    operation of a batch. ``LIST``, ``LIST_VALUES`` and ``DELETE_PREFIX`` list, read and delete all
    keys with the prefix ``key``.
    """

    method: str
    key: str = ""
    value: bytes = b""
    ttl_ms: int | None = None
    keep_ttl: bool = False
    flags: int = 0
    by: int = 1
    recache_ms: int | None = None
    """The ``recache`` parameter: the remaining TTL below which a ``GET`` requests the lease."""
    headers: dict[str, str] = field(default_factory=dict)
    parts: tuple[ModelRequest, ...] = ()
    atomic: bool = False
    in_batch: bool = False
    fencing_token: int | None = None
    recache_token: int | None = None


def check_response(state: KeyspaceState, request: ModelRequest, actual: Response) -> bool:
    """Apply ``request`` to ``state`` and return whether ``actual`` is a valid response."""
    if request.method == "BATCH":
        return actual.status == 200 and _check_batch(
            state, request, json.loads(actual.body)["results"]
        )
    if request.method == "LIST":
        candidates = [key for key in state.keys if key.startswith(request.key.encode())]
        live_keys = {key.decode() for key in candidates if state.lookup(key) is not None}
        return actual.status == 200 and set(json.loads(actual.body)["keys"]) == live_keys
    if request.method == "RELEASE":
        state.recache_leases.pop(state.qualify(request.key.encode()), None)
        return actual.status == 204
    if request.method == "LIST_VALUES":
        return actual.status == 200 and _check_entries(state, request, json.loads(actual.body))
    if request.method == "DELETE_PREFIX":
        return actual.status == 200 and _check_deletion(state, request, json.loads(actual.body))
    entry = state.lookup(request.key.encode())
    status = _expected_status(request, entry)
    if request.recache_token is not None and not _holds_lease(state, request):
        status = 412
    if request.method == "INCR" and status == 200 and _incremented_value(request, entry) is None:
        return actual.status == 409
    if actual.status != status:
        return False
    if request.recache_ms is not None and not _check_recache(state, request, entry, actual):
        return False
    if request.method == "CHECK":
        return status != 200 or _fencing_token(actual) == (entry.fencing_token if entry else 0)
    if request.method == "DELETE" and entry is None and not _requires_key(request):
        state.recache_leases.pop(state.qualify(request.key.encode()), None)
    if request.method in ("GET", "HEAD"):
        return status >= 400 or (entry is not None and _check_read(state, request, entry, actual))
    if status < 300:
        return _check_write(state, request, entry, actual)
    return True


def _requires_key(request: ModelRequest) -> bool:
    """Return whether the request has a condition that a missing key does not satisfy."""
    return "If-Match" in request.headers or request.fencing_token is not None


def _fencing_token(actual: Response) -> int:
    return int(actual.headers.get(b"raftcache-fencing-token", b"0"))


def _holds_lease(state: KeyspaceState, request: ModelRequest) -> bool:
    """Return whether the refresh lease with the request's ``recache_token`` is in force."""
    key = state.qualify(request.key.encode())
    if key not in state.recache_leases or state.recache_tokens.get(key) != request.recache_token:
        return False
    return state.interval.end < state.recache_leases[key] or state.maybe()


def _check_entries(state: KeyspaceState, request: ModelRequest, listing: dict[str, Any]) -> bool:
    """Return whether each key with the prefix is listed once, as a ``GET`` would return it."""
    entries = {entry["key"].encode(): entry for entry in listing["entries"]}
    if len(entries) != len(listing["entries"]):
        return False
    for key, entry in entries.items():
        read = ModelRequest("GET", key.decode())
        if not check_response(state, read, _to_response(read, entry | {"code": 200})):
            return False
    state.advance_time()  # an omitted key may have expired after the others were read
    omitted = [key for key in _keys_with_prefix(state, request) if key not in entries]
    unknown = [key for key in entries if not key.startswith(request.key.encode())]
    return not unknown and all(state.lookup(key) is None for key in omitted)


def _check_deletion(state: KeyspaceState, request: ModelRequest, body: dict[str, Any]) -> bool:
    """Delete the keys and refresh leases with the prefix, and return whether the count is valid.

    A key with a TTL may expire during the deletion, and is then not counted.
    """
    keys = _keys_with_prefix(state, request)
    persistent = sum(state.keys[key].expiry is None for key in keys)
    for key in keys:
        state.remove(key)
    for leased in [x for x in state.recache_leases if x[1].startswith(request.key.encode())]:
        del state.recache_leases[leased]
    return bool(persistent <= body["deleted"] <= len(keys))


def _keys_with_prefix(state: KeyspaceState, request: ModelRequest) -> list[bytes]:
    return [key for key in state.keys if key.startswith(request.key.encode())]


def _expected_status(request: ModelRequest, entry: ModelEntry | None) -> int:
    """Return the expected status code, given the preconditions and the current entry."""
    reads, creates = request.method in ("GET", "HEAD"), request.method in ("PUT", "INCR", "CHECK")
    if_match, if_none_match = request.headers.get("If-Match"), request.headers.get("If-None-Match")
    if entry is None and not creates and not (request.in_batch and _requires_key(request)):
        return 404  # preconditions are ignored (RFC 9110, section 13.2.1)
    if request.fencing_token not in (None, 0 if entry is None else entry.fencing_token):
        return 412
    tag = "" if entry is None else f'"{entry.version}"'
    if if_match is not None and (entry is None or {"*", tag}.isdisjoint(_tags(if_match))):
        return 412
    if if_none_match and entry is not None and {"*", tag, f"W/{tag}"} & _tags(if_none_match):
        return 304 if reads else 412
    if request.method == "DELETE":
        return 204
    return 201 if request.method == "PUT" and entry is None else 200


def _tags(header: str) -> set[str]:
    return {tag.strip() for tag in header.split(",")}


def _check_recache(
    state: KeyspaceState, request: ModelRequest, entry: ModelEntry | None, actual: Response
) -> bool:
    """Check ``Raftcache-Recache``, which requires a key that is missing or about to expire."""
    recache, qualified_key = (
        actual.headers.get(b"raftcache-recache"),
        state.qualify(request.key.encode()),
    )
    if recache not in (None, b"granted", b"pending") or (
        recache == b"pending" and qualified_key not in state.recache_leases
    ):
        return False
    early_ms = request.recache_ms or 0
    if (token := actual.headers.get(b"raftcache-recache-token")) is not None:
        held = state.interval.end < state.recache_leases.get(qualified_key, 0.0)
        if recache != b"granted" or held or int(token) == state.recache_tokens.get(qualified_key):
            return False
        state.recache_leases[qualified_key] = state.expires_after(early_ms).earliest
        state.recache_tokens[qualified_key] = int(token)
    elif recache == b"granted" and qualified_key not in state.recache_leases:
        # The outcome of the lease request is unknown.
        state.recache_leases[qualified_key] = state.interval.start
        state.recache_tokens.pop(qualified_key, None)
    if entry is None or entry.expiry is None:
        return (recache is None) == (entry is not None)
    min_ms, max_ms = state.remaining_ms(entry.expiry)
    return min_ms < early_ms if recache else max_ms >= early_ms


def _check_read(
    state: KeyspaceState, request: ModelRequest, entry: ModelEntry, actual: Response
) -> bool:
    if actual.headers.get(b"etag") != b'"%d"' % entry.version:
        return False
    if actual.status == 304:
        return True
    ttl_ms = int(actual.headers.get(b"raftcache-ttl-ms", b"-1"))
    if _fencing_token(actual) != entry.fencing_token or not _is_ttl(state, entry.expiry, ttl_ms):
        return False
    flags = int(actual.headers.get(b"raftcache-flags", b"0"))
    return flags == entry.flags and (request.method == "HEAD" or actual.body == entry.value)


def _is_ttl(state: KeyspaceState, expiry: Expiry | None, ttl_ms: int) -> bool:
    """Return whether a key with ``expiry`` can have the remaining TTL ``ttl_ms`` (-1 for none)."""
    min_ms, max_ms = (-1, -1) if expiry is None else state.remaining_ms(expiry)
    return min_ms <= ttl_ms <= max_ms


def _incremented_value(request: ModelRequest, entry: ModelEntry | None) -> int | None:
    try:
        total = request.by + (0 if entry is None else parse_int(entry.value))
    except CommandError:
        return None
    return total if total in INT64 else None


def _check_write(
    state: KeyspaceState, request: ModelRequest, entry: ModelEntry | None, actual: Response
) -> bool:
    """Apply a write to ``state`` and return whether the response describes it correctly."""
    key = request.key.encode()
    if request.method == "DELETE":
        return state.remove(key)
    version = int(actual.headers[b"etag"].strip(b'"'))
    # Versions are comparable only within a group, which keys with a hash tag are known to share.
    if any(version <= x.version for name, x in state.keys.items() if name == key or b"{" in key):
        return False
    old = ModelEntry(b"0", 0) if entry is None else entry
    value, expiry, flags = old.value, old.expiry, old.flags
    new: Expiry | None = state.expires_after(request.ttl_ms) if request.ttl_ms else None
    expected_body: dict[str, Any] | None = None
    if request.method == "PUT":
        value, flags = request.value, request.flags
        expiry = expiry if request.keep_ttl else new
    elif request.method == "EXPIRE":
        expiry, expected_body = new, {"version": version, "ttl_ms": request.ttl_ms or None}
    else:
        total = _incremented_value(request, entry)
        value, expected_body = b"%d" % (total or 0), {"value": total, "version": version}
        expiry, ttl_ms = new if entry is None else expiry, json.loads(actual.body).get("ttl_ms", -1)
        if not _is_ttl(state, expiry, ttl_ms):
            return False
        expected_body |= {} if expiry is None else {"ttl_ms": ttl_ms}
    # Any write that is not a renewal starts a new lock holder, whose token is the highest so far.
    renews = request.method == "EXPIRE" or request.fencing_token is not None
    token = old.fencing_token if renews else version
    if request.method != "INCR" and _fencing_token(actual) != token:
        return False
    leases = dict(state.recache_leases)
    state.put(key, value, expiry)
    if request.method == "EXPIRE":  # EXPIRE does not end a refresh lease
        state.recache_leases = leases
    state.keys[key] = ModelEntry(value, version, expiry, flags, fencing_token=token)
    return expected_body is None or json.loads(actual.body) == expected_body


def _check_batch(
    state: KeyspaceState, request: ModelRequest, results: list[dict[str, Any]]
) -> bool:
    if len(results) != len(request.parts):
        return False
    codes = [result["code"] for result in results]
    if request.atomic and {409, 412, 424} & set(codes):  # an operation failed, so none was applied
        return _check_abort(state, request, results)
    for part, result in zip(request.parts, results, strict=True):
        if not request.atomic:
            state.advance_time()
        if not check_response(state, part, _to_response(part, result)):
            return False
    return True


def _check_abort(
    state: KeyspaceState, request: ModelRequest, results: list[dict[str, Any]]
) -> bool:
    """Return whether the failures that an aborted batch reports are justified.

    Each group reports at most one. Only keys with a hash tag are known to share a group.
    """
    keys = [part.key for part in request.parts]
    failed = [index for index, result in enumerate(results) if result["code"] != 424]
    for index in failed:
        part, actual = request.parts[index], _to_response(request.parts[index], results[index])
        if actual.status not in (409, 412):
            return False
        # The response omits the versions of earlier writes, on which the failure may depend.
        if part.key not in keys[:index] and not check_response(state, part, actual):
            return False
    failed_tags = {keys[index].partition("}")[0] for index in failed}
    for part in request.parts:
        # A group that has voted to commit has ended the refresh leases of its writes.
        key = state.qualify(part.key.encode())
        may_have_voted = part.key.partition("}")[0] not in failed_tags
        if (
            may_have_voted
            and part.method in ("PUT", "DELETE", "INCR")
            and key in state.recache_leases
        ):
            state.recache_leases[key] = state.interval.start
    return 0 < len(failed) == len(failed_tags)


def _to_response(part: ModelRequest, result: dict[str, Any]) -> Response:
    """Convert a batch result into the response that a standalone request would have received."""
    version, ttl = result.get("version", 0), result.get("ttl_ms", -1)
    headers = {b"etag": b'"%d"' % version}
    headers[b"raftcache-fencing-token"] = b"%d" % result.get("fencing_token", 0)
    if ttl >= 0:
        headers[b"raftcache-ttl-ms"] = b"%d" % ttl
    if "flags" in result:
        headers[b"raftcache-flags"] = b"%d" % result["flags"]
    body = str(result.get("value", "")).encode()
    if part.method == "INCR":
        names = ("value", "version", "ttl_ms")
        body = json.dumps({name: result[name] for name in names if name in result}).encode()
    if part.method == "EXPIRE":
        body = json.dumps({"version": version, "ttl_ms": part.ttl_ms or None}).encode()
    code = result["code"]
    if code < 300 and part.method != "PUT":
        code = 204 if part.method == "DELETE" else 200
    return Response(code, headers, body)
