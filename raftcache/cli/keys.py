"""The cache from the shell, safe for any bytes: ``raftcache get``, ``set``, ``keys`` and others."""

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

from raftcache.cli.options import Urls, reads_settings
from raftcache.config.units import parse_duration_ms
from raftcache.tools import http_client

_PANEL = "Keys"
NEVER = "never"
"""The time to live of a key that does not expire."""

Timeout = Annotated[
    str, typer.Option("--timeout", metavar="DURATION", help="Maximum time to wait: 500ms, 5s, 1m.")
]
IfVersion = Annotated[
    int | None,
    typer.Option("--if-version", metavar="N", help="Only if the entry has this version."),
]
Key = Annotated[str, typer.Argument(metavar="KEY", help="The key.", show_default=False)]

EXITS = """\
Exit status: 0 success; 1 no such key, or the condition does not hold; 2 wrong usage; 3 no node
available (nothing was applied); 4 outcome unknown.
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
        page = f"{text}\n\nExample: {example}\n\n{EXITS}"
        app.command(name, rich_help_panel=_PANEL, short_help=text, help=page)(
            reads_settings(command)
        )


def get(
    key: Key,
    consistency: Annotated[
        str,
        typer.Option(metavar="linearizable|lease|stale", help="How recent the value must be."),
    ] = "linearizable",
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Print the value of KEY: a string byte for byte, other types as JSON."""
    query = {} if consistency == "linearizable" else {"consistency": consistency}
    answer = _request(url, "GET", http_client.key_path(key), query, timeout)
    if answer.status == 404:
        raise typer.Exit(http_client.EXIT_NO)
    if answer.status == 409:
        kind = _command(url, timeout, "TYPE", key)
        if kind not in _READ_WHOLE:  # it has changed meanwhile
            return get(key, consistency, url, timeout)
        name, *rest = _READ_WHOLE[kind].split()
        typer.echo(json.dumps(_command(url, timeout, name, key, *rest), ensure_ascii=False))
        return None
    sys.stdout.buffer.write(_succeeded(answer).body)
    sys.stdout.buffer.flush()
    return None


_READ_WHOLE = {
    "hash": "HGETALL",
    "list": "LRANGE 0 -1",
    "set": "SMEMBERS",
    "zset": "ZRANGE 0 -1 WITHSCORES",
    "stream": "XRANGE - +",
}


def _command(urls: list[str] | None, timeout: str, *words: str) -> Any:
    """The result of one of Redis's commands."""
    body = json.dumps([{"$base64": base64.b64encode(os.fsencode(x)).decode()} for x in words])
    headers = {"Content-Type": "application/json"}
    answer = _request(urls, "POST", "/v1/commands", None, timeout, body.encode(), headers)
    return _succeeded(answer).json["result"]


def set_(
    key: Key,
    value: Annotated[
        str,
        typer.Argument(
            metavar="VALUE",
            help="The value; @FILE reads it from a file, - from standard input; @@ is a leading @.",
            show_default=False,
        ),
    ],
    ttl: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Expire the key after this time: 500ms, 30s, 10m, 2h."
        ),
    ] = None,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Only if the key does not exist.")
    ] = False,
    if_version: IfVersion = None,
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Set KEY to VALUE; prints the new version of the entry."""
    if if_absent and if_version is not None:
        raise typer.BadParameter("--if-absent and --if-version exclude each other")
    headers = {"If-None-Match": "*"} if if_absent else _condition(if_version)
    headers["Content-Type"] = "application/octet-stream"
    query = {} if ttl is None else {"ttl": ttl}
    body = _value(value)
    answer = _request(url, "PUT", http_client.key_path(key), query, timeout, body, headers)
    typer.echo(_succeeded(answer).headers.get("ETag", "").strip('"'))


def delete(
    key: Key, if_version: IfVersion = None, url: Urls = None, timeout: Timeout = "5s"
) -> None:
    """Delete KEY."""
    path = http_client.key_path(key)
    answer = _request(url, "DELETE", path, {}, timeout, headers=_condition(if_version))
    if answer.status == 404:
        raise typer.Exit(http_client.EXIT_NO)
    _succeeded(answer)


def incr(
    key: Key,
    by: Annotated[int, typer.Option("--by", metavar="N", help="Increment; may be negative.")] = 1,
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Increment the number stored at KEY, 0 if there is none; prints the new value."""
    answer = _request(url, "POST", http_client.key_path(key, "/incr"), {"by": str(by)}, timeout)
    typer.echo(_succeeded(answer).json["value"])


def ttl(key: Key, url: Urls = None, timeout: Timeout = "5s") -> None:
    """Print the time that KEY has left to live, or "never" if it does not expire."""
    answer = _request(url, "HEAD", http_client.key_path(key), {}, timeout)
    if answer.status == 404:
        raise typer.Exit(http_client.EXIT_NO)
    if answer.status == 409:  # no string
        left_ms = _command(url, timeout, "PTTL", key)
    else:
        left_ms = int(_succeeded(answer).headers.get("Raftcache-TTL-Ms", -1))
    if left_ms == -2:
        raise typer.Exit(http_client.EXIT_NO)
    typer.echo(NEVER if left_ms < 0 else f"{left_ms / 1000:.3f}s")


def expire(
    key: Key,
    after: Annotated[
        str,
        typer.Argument(
            metavar="DURATION",
            help='From now: 500ms, 30s, 10m, 2h; "never" removes the expiry.',
            show_default=False,
        ),
    ],
    if_version: IfVersion = None,
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Let KEY expire after DURATION; prints the new version of the entry."""
    with suppress(ValueError):  # the node says what is wrong
        if parse_duration_ms(after) == 0:
            raise typer.BadParameter('0: "never" removes the expiry, "del" the key')
    path, query = http_client.key_path(key, "/expire"), {"ttl": "0" if after == NEVER else after}
    answer = _request(url, "POST", path, query, timeout, headers=_condition(if_version))
    if answer.status == 404:
        raise typer.Exit(http_client.EXIT_NO)
    typer.echo(_succeeded(answer).json["version"])


def keys(
    prefix: Annotated[
        str,
        typer.Argument(
            metavar="PREFIX", help="Only keys that begin with this.", show_default=False
        ),
    ] = "",
    null: Annotated[
        bool,
        typer.Option("--null", "-0", help="End each key with a null byte, as xargs -0 takes them."),
    ] = False,
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Print all keys, one on each line, in no particular order."""
    query = {"prefix": os.fsencode(prefix), "limit": b"1000"}
    found = False
    while True:
        page = _succeeded(_request(url, "GET", "/v1/keys", query, timeout)).json
        names = [*map(str.encode, page["keys"]), *map(base64.b64decode, page["keys_base64"])]
        sys.stdout.buffer.writelines(name + (b"\0" if null else b"\n") for name in names)
        found = found or bool(names)
        if page["cursor"] is None:
            break
        query["cursor"] = page["cursor"].encode()
    sys.stdout.buffer.flush()
    if "*" in prefix and not found:
        typer.echo("raftcache: PREFIX is no pattern; a * in it stands for itself", err=True)


def flush(
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    url: Urls = None,
    timeout: Timeout = "5s",
) -> None:
    """Delete all keys of the cluster; on a terminal, asks before it does."""
    if not yes and sys.stdin.isatty():
        name = _succeeded(_request(url, "GET", "/v1/cluster", None, timeout)).json["cluster"]
        typer.confirm(f"Delete all keys of the cluster {name!r}?", abort=True, err=True)
    _succeeded(_request(url, "POST", "/v1/flush", {}, timeout))


def _value(argument: str) -> bytes:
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


def _condition(version: int | None) -> dict[str, str]:
    return {} if version is None else {"If-Match": f'"{version}"'}


def _request(
    urls: list[str] | None,
    method: str,
    path: str,
    query: Mapping[str, str | bytes] | None,
    timeout: str,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
) -> http_client.Answer:
    from raftcache.config.units import parse_duration

    try:
        timeout_s = parse_duration(timeout)
    except ValueError as error:
        raise typer.BadParameter(f"--timeout: {error}") from None
    target = path
    if query is not None:
        # ``quote``: a plus sign stands for itself in queries of this API.
        target += "?" + urlencode({**query, "timeout": timeout}, quote_via=quote)
    try:
        # The node ends a request at its timeout; a little longer leaves time for its answer.
        return http_client.request(
            http_client.base_urls(urls), method, target, body, headers, timeout_s + 1
        )
    except http_client.UnavailableError as error:
        _fail(str(error), http_client.EXIT_UNAVAILABLE)
    except http_client.OutcomeUnknownError as error:
        _fail(f"{error}; the write may or may not have been applied", http_client.EXIT_UNKNOWN)


_EXITS_BY_STATUS = {
    400: http_client.EXIT_USAGE,
    404: http_client.EXIT_NO,
    409: http_client.EXIT_NO,
    412: http_client.EXIT_NO,
    413: http_client.EXIT_USAGE,
    504: http_client.EXIT_UNKNOWN,
}


def _succeeded(answer: http_client.Answer) -> http_client.Answer:
    if answer.status >= 300:
        _fail(answer.detail, _EXITS_BY_STATUS.get(answer.status, http_client.EXIT_UNAVAILABLE))
    return answer


def _fail(message: str, code: int) -> NoReturn:
    for line in message.splitlines():
        typer.echo(f"raftcache: {line}", err=True)
    raise typer.Exit(code)
