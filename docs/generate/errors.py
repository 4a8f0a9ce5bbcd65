"""The reference of error codes.

Problem types, error texts and exit statuses come from their declarations. The causes and remedies
are maintained here, and rendering fails if a problem type has none.
"""

import re
from typing import Final

import msgspec

from docs.generate.markdown import join, table
from docs.generate.missing import require
from raftcache.cache.ops import Result, Status
from raftcache.compat.memcached import operations as memcached
from raftcache.compat.redis.migrate.session import EXIT_INTERRUPTED
from raftcache.runtime.fatal import EXIT_STATUS as EXIT_FATAL
from raftcache.server.http.api.batch import BatchResult
from raftcache.server.http.problems import (
    TYPE_PREFIX,
    ProblemType,
    http_status_of,
    problem_for_result,
)
from raftcache.tools.errors import EXIT_FAILURE, EXIT_UNAVAILABLE, EXIT_UNKNOWN, EXIT_USAGE

_INTRODUCTION: Final = """
# Error codes

This page lists the errors of the HTTP, Redis and memcached APIs, and the exit statuses of the
`raftcache` command.

## Retrying after an error

When the cluster cannot complete a write, an application must distinguish two errors:

| Meaning | HTTP | Redis | memcached | Exit status |
|---|---|---|---|---|
| Not applied | 503 | `CLUSTERDOWN` | `SERVER_ERROR cluster unavailable` | 3 |
| Outcome unknown | 504 | `UNCERTAIN` | `SERVER_ERROR outcome unknown` | 4 |

An operation that was not applied is safe to retry on any node. An operation with an unknown outcome
may have been applied, or may be applied later. Retry it only if it is idempotent or has an
[`Idempotency-Key`](../develop/http.md#retry-safely). If the connection fails before the response
arrives, the outcome is also unknown.

## HTTP problem types

An error response is an RFC 9457 problem document with the content type `application/problem+json`.
Match on `type`, which is stable. `detail` explains the specific occurrence and may change.

```console
$ curl http://127.0.0.1:8001/v1/keys/missing
{"type":"urn:raftcache:problem:key-not-found","title":"Key not found","status":404,"detail":"..."}
```

The table omits the prefix `urn:raftcache:problem:`. *Applied* states whether the request changed
any data. `POST /v1/restore` is an exception: after an error, some groups may have applied their
part of the page.
"""
_NO: Final = "No"
_UNKNOWN: Final = "**Unknown**"
_PROBLEMS: Final = {
    "bad-request": "The request is malformed or has an invalid parameter. See `detail`.",
    "unauthorized": "Credentials are missing or invalid. Send a valid user name and password.",
    "forbidden": "The user lacks the permission that `detail` names. Grant it with `ACL SETUSER`.",
    "unknown-host": "The `Host` header is not an accepted name. Add the name to `allowed_hosts`.",
    "cross-origin": "A browser sent the request from another origin. Call the API from a server.",
    "not-found": "The path, or the group that it names, does not exist.",
    "key-not-found": "The key was never written, or it was deleted, was evicted or has expired.",
    "method-not-allowed": "The path does not support the method. `Allow` lists those that it does.",
    "request-timeout": "The headers or the body did not arrive in time. Retry, with a higher"
    " `timeout` for a large body.",
    "not-an-integer": "The value to increment is not a signed 64-bit decimal integer.",
    "recovery-not-needed": "Every group on the node has a leader, so there is nothing to recover.",
    "change-rejected": "A precondition of an administrative request is not met. See `detail`.",
    "wrong-type": "The key holds another data type. Use `POST /v1/commands` for collections.",
    "command-failed": "A command in `POST /v1/commands` returned the Redis error in `detail`. In"
    " rare cases, `detail` reports that the command was applied but JSON cannot represent its"
    " reply.",
    "backup-gone": "The snapshot of the backup is no longer available. Start a new backup.",
    "overflow": "The result of the increment would not fit in a signed 64-bit integer.",
    "out-of-bounds": "The increment would take the counter below `min` or above `max`. `value` and"
    " `ttl_ms` describe the unchanged counter. A retry with"
    " the same `Idempotency-Key` returns this error again.",
    "precondition-failed": "`If-Match` or `If-None-Match` is not satisfied. If the key exists,"
    " `version` holds its current version. Read the key again before you retry.",
    "key-too-large": "The key exceeds `max_key_bytes`. Use a shorter key.",
    "value-too-large": "The value exceeds `max_value_bytes`. Split it or raise the limit.",
    "batch-too-large": "The batch exceeds a [limit](limits.md) on operations, size or work. Send"
    " fewer operations at a time.",
    "response-too-large": "The values exceed `max_response_bytes`. Request fewer at a time.",
    "memory-budget-exceeded": "The entry is larger than the entire memory budget of its group."
    " Store a smaller value or [add memory](../operate/rolling-upgrades.md#add-memory).",
    "uri-too-long": "The request line is too long. Shorten the key or the query string.",
    "unsupported-media-type": "The body must be `application/json` but is not, or the request has a"
    " `Content-Encoding`. Correct the headers.",
    "expectation-failed": "`Expect` has a value other than `100-continue`. Remove the header.",
    "idempotency-key-reused": "The `Idempotency-Key` was used for a different operation. Use a new"
    " key for each write.",
    "idempotency-time-superseded": "The `Idempotency-Key` has been used with a later"
    " `Idempotency-Time`. This attempt changed nothing, but an earlier one may have been"
    " applied. Do not retry.",
    "idempotency-time-rejected": "`Idempotency-Time` is in the future or older than the retained"
    " records. This attempt changed nothing. See"
    " [Dated writes](../develop/write-a-client.md#dated-writes).",
    "too-many-idempotency-keys": "The group cannot store another plain `Idempotency-Key`. See"
    " [Retention](../develop/http.md#retention).",
    "aborted": "Another operation in the atomic batch failed. See the result of that operation.",
    "headers-too-large": "The request exceeds the [limits on headers](limits.md#http).",
    "internal-error": "The node encountered an unexpected error. See its log.",
    "unknown-method": "The node does not recognize the request method.",
    "unknown-transfer-coding": "`Transfer-Encoding` is not `chunked`. Use it or `Content-Length`.",
    "too-many-clients": "The node has reached `max_clients`, or too many authentication attempts"
    " are pending. Retry on another node.",
    "too-many-watchers": "The node has reached `max_watchers` watch streams and blocking reads."
    " Retry on another node.",
    "too-many-holders": "The node has reached `max_near_cache_holders` clients with a near cache."
    " Retry on another node.",
    "client-memory-exceeded": "Client buffers exceed `max_memory_clients`, and this connection had"
    " stalled or used the most. Send less at a time or raise the limit.",
    "unavailable": "The group has no reachable leader, or the node is overloaded. Retry after"
    " `Retry-After` seconds, or on another node.",
    "storage-full": "The disks of the group are full or failing. Free disk space. Writes resume"
    " automatically.",
    "out-of-memory": "The group is full of keys that [cannot be evicted](../concepts/eviction.md)."
    " Delete keys, [add memory](../operate/rolling-upgrades.md#add-memory) or change the policy.",
    "not-ready": "The node is not ready, or the cluster cannot be bootstrapped yet. See `detail`.",
    "outcome-unknown": "The node could not determine the outcome before the timeout."
    " Retry with the same `Idempotency-Key`. A read cannot prove that the write has failed.",
}
_APPLIED: Final = {
    "outcome-unknown": _UNKNOWN,
    "internal-error": _UNKNOWN,
    "idempotency-time-superseded": _UNKNOWN,
    "idempotency-time-rejected": _UNKNOWN,
    "command-failed": "See `detail`",
}
_BATCH: Final = """
## Batch result statuses

Each result in the response to `POST /v1/batch` has a `status`, and the HTTP `code` of the
equivalent single request.
"""
_RESP: Final = """
## Redis error codes

The first word of an error reply is its code. Errors that Redis also has keep Redis's text.
`UNCERTAIN` is specific to raftcache, so client libraries report it as a generic error.
"""
RESP_CODES: Final = {
    "CLUSTERDOWN": "The group has no reachable leader, or this node is partitioned or overloaded."
    " Retry on any node. After `CONFIG SET`, some groups may have applied the change; repeat the"
    " command.",
    "UNCERTAIN": "The node could not determine the outcome before the timeout. If you"
    " repeat a command that is not idempotent, it may be applied twice.",
    "TRYAGAIN": "Concurrent replies are too large, or too many authentication"
    " attempts are pending. Retry.",
    "MISCONF": "The disks of the group are full or failing. Writes resume once they work again.",
    "OOM": "The group is full of keys that cannot be evicted, or the value exceeds the budget of"
    " the group. Delete keys, [add memory](../operate/rolling-upgrades.md#add-memory) or change the"
    " policy.",
    "MOVED": "Another node leads the group. Only Redis Cluster clients receive this redirect.",
    "CROSSSLOT": "A Redis Cluster client sent keys of different hash slots. Use a `{tag}`.",
    "EXECABORT": "A queued command was invalid or denied, or the transaction exceeded a limit. The"
    " whole transaction was discarded.",
    "NOAUTH": "The connection is not authenticated. Send `AUTH` or `HELLO` with credentials.",
    "WRONGPASS": "The user name or password is invalid, or the user is disabled.",
    "NOPERM": "The user lacks permission for the command, key, channel or database.",
    "NOPROTO": "`HELLO` requested a protocol version other than 2 or 3.",
    "NOQUORUM": "`SENTINEL CKQUORUM` found that the node cannot reach a majority.",
    "NOSCRIPT": "The script is not in the cache. Send it with `EVAL` or `SCRIPT LOAD`.",
    "NOTBUSY": "`SCRIPT KILL` found no running script.",
    "WRONGTYPE": "The key holds a different data type.",
    "BUSYKEY": "The target of `RESTORE` exists. Add `REPLACE` to overwrite it.",
    "BUSYGROUP": "The consumer group already exists.",
    "NOGROUP": "The stream or consumer group does not exist.",
    "INVALIDOBJ": "The HyperLogLog is corrupted.",
    "UNBLOCKED": "`CLIENT UNBLOCK` ended the blocking command.",
    "ERR": "Any other error, such as a syntax error or an exceeded [limit](limits.md). See the"
    " text. After `ERR internal error`, treat the outcome as unknown.",
}
_RESP_APPLIED: Final = {"UNCERTAIN": _UNKNOWN, "ERR": "See the text"}
_MEMCACHED: Final = """
## memcached errors

The table shows the start of each error in the text protocol. The binary protocol reports the same
conditions as status codes. See also [memcached protocol](memcached.md).
"""
_MEMCACHED_ERRORS: Final = {
    Status.UNAVAILABLE: "The group has no reachable leader, or the node is overloaded. Retry on any"
    " node.",
    Status.UNKNOWN: "The node could not determine the outcome. If you repeat `incr`, `decr`,"
    " `append` or `prepend`, it may be applied twice.",
    Status.STORAGE_FULL: "Free disk space. Writes resume automatically.",
    Status.OUT_OF_MEMORY: "The group is full of keys that cannot be evicted. Delete keys,"
    " [add memory](../operate/rolling-upgrades.md#add-memory) or change the policy.",
    Status.TOO_LARGE: "The value exceeds `max_value_bytes` or the budget of its group.",
    Status.RESPONSE_TOO_LARGE: "The values exceed `max_response_bytes`. Request fewer keys.",
    Status.LIMIT_EXCEEDED: "See [Limits](limits.md).",
    Status.OVERFLOW: "Counters are limited to signed 64-bit integers.",
    Status.WRONG_TYPE: "Use the Redis protocol to read the key.",
    Status.NOT_AN_INTEGER: "The value is not a decimal integer.",
}
_OTHER_MEMCACHED_ERRORS: Final = {
    memcached.FORBIDDEN: "The user lacks a permission. Grant it with `ACL SETUSER`.",
    "SERVER_ERROR too many pending authentication attempts": "Retry the authentication.",
    "CLIENT_ERROR unauthenticated": "Authenticate first.",
    "CLIENT_ERROR authentication failure": "The user name or password is invalid.",
    "CLIENT_ERROR ...": "The command is malformed. See the text.",
    "ERROR Too many open connections": "The node has reached `max_clients`. Use another node.",
    "ERROR": "The command is unknown.",
}
_EXIT: Final = """
## Exit statuses

[Command line](cli.md) gives the exact meaning for each command.
"""
_EXIT_STATUSES: Final = {
    0: "Success.",
    EXIT_FAILURE: "The request failed or was rejected, the key does not exist, a"
    " condition is not met, or the cluster is unhealthy. For `serve`: an operational error, such"
    " as an address in use, an unusable credential file or a corrupt data directory.",
    EXIT_USAGE: "An argument or a setting is invalid. Correct it.",
    EXIT_UNAVAILABLE: "The cluster is unreachable or unavailable. Commands on keys have"
    " applied nothing and are safe to retry.",
    EXIT_UNKNOWN: "The outcome is unknown, or the operation is incomplete. Check the"
    " state of the cluster before you retry.",
    EXIT_FATAL: "`serve` stopped after an internal error that may have left its Raft state"
    " inconsistent. See the log, and restart the node.",
    EXIT_INTERRUPTED: "The command was interrupted.",
}


def render() -> str:
    header = ("Applied", "Cause and remedy")
    resp = ((f"`{x}`", _RESP_APPLIED.get(x, _NO), text) for x, text in RESP_CODES.items())
    memcached_rows = [
        (f"`{_memcached_error(status)}`", _UNKNOWN if status is Status.UNKNOWN else _NO, text)
        for status, text in _MEMCACHED_ERRORS.items()
    ]
    memcached_rows += ((f"`{x}`", _NO, text) for x, text in _OTHER_MEMCACHED_ERRORS.items())
    result = msgspec.json.schema(BatchResult)["$defs"]["BatchResult"]
    batch_statuses = (Status[name.upper()] for name in result["properties"]["status"]["enum"])
    problems = sorted(ProblemType, key=lambda each: each.status)
    return join(
        _INTRODUCTION,
        table(("Type", "Status", *header), map(_problem, problems)),
        _BATCH,
        table(("Status", "Code", "Equivalent problem type"), map(_batch_status, batch_statuses)),
        _RESP,
        table(("Code", *header), resp),
        _MEMCACHED,
        table(("Error", *header), memcached_rows),
        _EXIT,
        table(("Status", "Meaning"), ((str(x), text) for x, text in _EXIT_STATUSES.items())),
    )


def _problem(kind: ProblemType) -> tuple[str, str, str, str]:
    name = kind.type.removeprefix(TYPE_PREFIX)
    return (
        f'<a id="{name}"></a>`{name}`',
        str(kind.status),
        _APPLIED.get(name, _NO),
        require(
            _PROBLEMS.get(name),
            f"the problem type {name} has no description",
            "Add it to _PROBLEMS in docs/generate/errors.py",
        ),
    )


def _batch_status(status: Status) -> tuple[str, str, str]:
    code = http_status_of(status)
    problem = "none (success)"
    if code >= 400:
        name = problem_for_result(Result(status)).kind.type.removeprefix(TYPE_PREFIX)
        problem = f"[`{name}`](#{name})"
    return f"`{status.name.lower()}`", str(code), problem


def _memcached_error(status: Status) -> str:
    """Return the error for ``status``, up to its first colon or semicolon."""
    try:
        memcached.checked(Result(status))
    except memcached.MemcachedError as error:
        return re.split("[:;]", str(error))[0]
    raise AssertionError(f"{status} is not an error")
