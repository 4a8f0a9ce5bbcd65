"""Binary-safe key commands: ``get``, ``set``, ``del``, ``keys`` and others."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, NoReturn
from urllib.parse import quote, urlencode

import typer

from raftcache.cli.options import UrlsOption, with_connection_options
from raftcache.tools import http_client

DEFAULT_TIMEOUT_S = 5
DEFAULT_TIMEOUT = f"{DEFAULT_TIMEOUT_S}s"
_PANEL = "Keys"
NEVER = "never"
"""The TTL displayed and accepted for a key that does not expire."""
_MAX_DELETION_WAIT = "1h"
"""Time for which ``del --prefix`` waits for the response if no timeout is given."""

TimeoutOption = Annotated[
    str,
    typer.Option("--timeout", metavar="DURATION", help="Request timeout, such as 500ms, 5s or 1m."),
]
IfVersionOption = Annotated[
    int | None,
    typer.Option("--if-version", metavar="N", help="Apply only if the key has this version."),
]
KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="Key name.", show_default=False)]

EXIT_STATUS_HELP = """\
Exit status: 0 on success; 1 if the key does not exist or the condition is not met; 2 on a usage
error; 3 if no node is available, or the request is rejected for lack of credentials, permissions or
memory (nothing was applied); 4 if the outcome is unknown.
"""


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    for name, command, example in (
        ("get", get, "raftcache get greeting"),
        ("set", set_, "raftcache set session:ann 'signed in' --ttl 30m"),
        ("del", delete, "raftcache del greeting"),
        ("incr", incr, "raftcache incr visits --by 5"),
        ("ttl", ttl, "raftcache ttl session:ann"),
        ("expire", expire, "raftcache expire session:ann 1h"),
        ("keys", keys, "raftcache keys session:"),
        ("flush", flush, "raftcache flush --yes"),
    ):
        text = command.__doc__ or ""
        page = f"{text}\n\nExample: {example}\n\n{EXIT_STATUS_HELP}"
        app.command(name, rich_help_panel=_PANEL, short_help=text, help=page)(
            with_connection_options(command)
        )


def get(
    key: KeyArgument,
    consistency: Annotated[
        str,
        typer.Option(metavar="linearizable|lease|stale", help="Read consistency level."),
    ] = "linearizable",
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """Print the value of KEY. Strings are printed verbatim, other types as JSON."""
    query = {} if consistency == "linearizable" else {"consistency": consistency}
    response = _request(url, "GET", http_client.key_path(key), query, timeout)
    if response.status == 404:
        raise typer.Exit(http_client.EXIT_FAILURE)
    if response.status == 409:
        kind = _run_command(url, timeout, "TYPE", key)
        if kind not in _READ_COMMANDS:  # the key changed between the two requests
            return get(key, consistency, url, timeout)
        name, *rest = _READ_COMMANDS[kind].split()
        typer.echo(json.dumps(_run_command(url, timeout, name, key, *rest), ensure_ascii=False))
        return None
    sys.stdout.buffer.write(_check_response(response).body)
    sys.stdout.buffer.flush()
    return None


_READ_COMMANDS = {
    "hash": "HGETALL",
    "list": "LRANGE 0 -1",
    "set": "SMEMBERS",
    "zset": "ZRANGE 0 -1 WITHSCORES",
    "stream": "XRANGE - +",
}


def _run_command(urls: list[str] | None, timeout: str, *args: str) -> Any:
    """Execute a Redis command through the HTTP API and return its result."""
    body = json.dumps([{"$base64": base64.b64encode(os.fsencode(x)).decode()} for x in args])
    headers = {"Content-Type": "application/json"}
    response = _request(urls, "POST", "/v1/commands", None, timeout, body.encode(), headers)
    return _check_response(response).json["result"]


def set_(
    key: KeyArgument,
    value: Annotated[
        str,
        typer.Argument(
            metavar="VALUE",
            help="Value to store. Use @FILE to read a file, - to read standard input, or @@ for a"
            " literal leading @.",
            show_default=False,
        ),
    ],
    ttl: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Time to live, such as 500ms, 30s, 10m or 2h."),
    ] = None,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Set the key only if it does not exist.")
    ] = False,
    if_version: IfVersionOption = None,
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """Set KEY to VALUE and print the new version."""
    if if_absent and if_version is not None:
        raise typer.BadParameter("--if-absent and --if-version are mutually exclusive")
    headers = {"If-None-Match": "*"} if if_absent else _precondition_headers(if_version)
    headers["Content-Type"] = "application/octet-stream"
    query = {} if ttl is None else {"ttl": ttl}
    body = _read_value(value)
    response = _request(url, "PUT", http_client.key_path(key), query, timeout, body, headers)
    typer.echo(_check_response(response).headers.get("ETag", "").strip('"'))


def delete(
    key: KeyArgument,
    prefix: Annotated[
        bool,
        typer.Option("--prefix", help="Delete all keys that start with KEY and print the count."),
    ] = False,
    if_version: IfVersionOption = None,
    url: UrlsOption = None,
    timeout: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Request timeout. Defaults to 5s. With --prefix, the default is to wait as long"
            " as the deletion makes progress.",
        ),
    ] = None,
) -> None:
    """Delete KEY, or all keys with the prefix KEY."""
    if prefix:
        if if_version is not None:
            raise typer.BadParameter("--prefix and --if-version are mutually exclusive")
        _delete_prefix(os.fsencode(key), url, timeout)
        return
    timeout = timeout or DEFAULT_TIMEOUT
    path = http_client.key_path(key)
    response = _request(url, "DELETE", path, {}, timeout, headers=_precondition_headers(if_version))
    if response.status == 404:
        raise typer.Exit(http_client.EXIT_FAILURE)
    _check_response(response)


def _delete_prefix(prefix: bytes, urls: list[str] | None, timeout: str | None) -> None:
    if timeout is None:
        target = f"/v1/keys?prefix={quote(prefix, safe='')}"
        response = _request(urls, "DELETE", target, None, _MAX_DELETION_WAIT)
    else:
        response = _request(urls, "DELETE", "/v1/keys", {"prefix": prefix}, timeout)
    typer.echo(_check_response(response).json["deleted"])


def incr(
    key: KeyArgument,
    by: Annotated[int, typer.Option("--by", metavar="N", help="Increment; may be negative.")] = 1,
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """Increment the integer at KEY and print the new value. A missing key counts as 0."""
    response = _request(url, "POST", http_client.key_path(key, "/incr"), {"by": str(by)}, timeout)
    typer.echo(_check_response(response).json["value"])


def ttl(key: KeyArgument, url: UrlsOption = None, timeout: TimeoutOption = DEFAULT_TIMEOUT) -> None:
    """Print the remaining TTL of KEY, or "never" if it does not expire."""
    response = _request(url, "HEAD", http_client.key_path(key), {}, timeout)
    if response.status == 404:
        raise typer.Exit(http_client.EXIT_FAILURE)
    if response.status == 409:  # not a string
        ttl_ms = _run_command(url, timeout, "PTTL", key)
    else:
        ttl_ms = int(_check_response(response).headers.get("Raftcache-TTL-Ms", -1))
    if ttl_ms == -2:
        raise typer.Exit(http_client.EXIT_FAILURE)
    typer.echo(NEVER if ttl_ms < 0 else f"{ttl_ms / 1000:.3f}s")


def expire(
    key: KeyArgument,
    after: Annotated[
        str,
        typer.Argument(
            metavar="DURATION",
            help='Time to live, such as 500ms, 30s, 10m or 2h. "never" removes the TTL.',
            show_default=False,
        ),
    ],
    if_version: IfVersionOption = None,
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """Set the TTL of KEY and print the new version."""
    from raftcache.config.units import parse_duration_ms

    with suppress(ValueError):  # the node reports invalid durations
        if parse_duration_ms(after) == 0:
            raise typer.BadParameter(
                'DURATION must not be 0; use "never" to remove the TTL, or `raftcache del` to'
                " delete the key"
            )
    path, query = http_client.key_path(key, "/expire"), {"ttl": "0" if after == NEVER else after}
    response = _request(
        url, "POST", path, query, timeout, headers=_precondition_headers(if_version)
    )
    if response.status == 404:
        raise typer.Exit(http_client.EXIT_FAILURE)
    typer.echo(_check_response(response).json["version"])


def keys(
    prefix: Annotated[
        str,
        typer.Argument(
            metavar="PREFIX", help="List only keys with this prefix.", show_default=False
        ),
    ] = "",
    null: Annotated[
        bool,
        typer.Option("--null", "-0", help="Terminate each key with a null byte, for xargs -0."),
    ] = False,
    values: Annotated[
        bool,
        typer.Option("--values", help="Print each key with its value, version and TTL as JSON."),
    ] = False,
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """List keys, one per line, in no particular order."""
    query = {"prefix": os.fsencode(prefix), "limit": b"1000"}
    if values:
        query["values"] = b"true"
    found = False
    while True:
        page = _check_response(_request(url, "GET", "/v1/keys", query, timeout)).json
        names = [*map(str.encode, page["keys"]), *map(base64.b64decode, page["keys_base64"])]
        if values:
            names = [json.dumps(entry, ensure_ascii=False).encode() for entry in page["entries"]]
        sys.stdout.buffer.writelines(name + (b"\0" if null else b"\n") for name in names)
        found = found or bool(names)
        if page["cursor"] is None:
            break
        query["cursor"] = page["cursor"].encode()
    sys.stdout.buffer.flush()
    if "*" in prefix and not found:
        typer.echo(
            "raftcache: no keys found; PREFIX is not a pattern, so * is matched literally", err=True
        )


def flush(
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not prompt for confirmation.")
    ] = False,
    url: UrlsOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> None:
    """Delete all keys in the cluster. Prompts for confirmation on a terminal."""
    if not yes and sys.stdin.isatty():
        name = _check_response(_request(url, "GET", "/v1/cluster", None, timeout)).json["cluster"]
        typer.confirm(f"Delete all keys in cluster {name!r}?", abort=True, err=True)
    _check_response(_request(url, "POST", "/v1/flush", {}, timeout))


def _read_value(argument: str) -> bytes:
    if argument == "-":
        return sys.stdin.buffer.read()
    if argument.startswith("@@"):
        return os.fsencode(argument[1:])
    if argument.startswith("@"):
        try:
            return Path(argument[1:]).read_bytes()
        except OSError as error:
            raise typer.BadParameter(f"{argument[1:]}: {error.strerror}") from None
    return os.fsencode(argument)


def _precondition_headers(version: int | None) -> dict[str, str]:
    return {} if version is None else {"If-Match": f'"{version}"'}


def _parse_timeout(timeout: str) -> float:
    """Return the value of ``--timeout`` in seconds."""
    if timeout == DEFAULT_TIMEOUT:
        return DEFAULT_TIMEOUT_S  # importing ``raftcache.config`` would delay every command
    from raftcache.config.units import parse_duration

    try:
        return parse_duration(timeout)
    except ValueError as error:
        raise typer.BadParameter(f"--timeout: {error}") from None


def _request(
    urls: list[str] | None,
    method: str,
    path: str,
    query: Mapping[str, str | bytes] | None,
    timeout: str,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
) -> http_client.HttpResponse:
    timeout_s = _parse_timeout(timeout)
    target = path
    if query is not None:
        target += "?" + urlencode({**query, "timeout": timeout})
    try:
        # The node enforces the timeout. Allow an extra second for its response to arrive.
        return http_client.request(
            http_client.base_urls(urls), method, target, body, headers, timeout_s + 1
        )
    except http_client.UnavailableError as error:
        _fail(str(error), http_client.EXIT_UNAVAILABLE)
    except http_client.OutcomeUnknownError as error:
        _fail(f"{error}; the write may or may not have been applied", http_client.EXIT_UNKNOWN)


_EXIT_CODES = {
    400: http_client.EXIT_USAGE,
    404: http_client.EXIT_FAILURE,
    409: http_client.EXIT_FAILURE,
    412: http_client.EXIT_FAILURE,
    413: http_client.EXIT_USAGE,
}


def _check_response(response: http_client.HttpResponse) -> http_client.HttpResponse:
    if response.status >= 300:
        default = (
            http_client.EXIT_UNKNOWN if response.outcome_unknown else http_client.EXIT_UNAVAILABLE
        )
        _fail(response.detail, _EXIT_CODES.get(response.status, default))
    return response


def _fail(message: str, code: int) -> NoReturn:
    for line in message.splitlines():
        typer.echo(f"raftcache: {line}", err=True)
    raise typer.Exit(code)
