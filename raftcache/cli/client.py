"""HTTP for the command line, over the standard library.

``http.client`` and not aiohttp: it imports in a tenth of the time, and a shell command makes one
request at a time. When a node cannot be reached or answers 503, nothing was applied, and the next
node is asked. A write that was sent and got no answer is not sent again: its outcome is unknown,
and the command says so.
"""

from __future__ import annotations

import functools
import http.client
import inspect
import json
import os
import socket
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints
from urllib.parse import quote, urlsplit

import typer

from raftcache.runtime.addresses import why_not
from raftcache.server.auth import credentials, password_given

DEFAULT_URL: Final = "http://127.0.0.1:8001"
NODE_SETTINGS: Final = Path("/etc/raftcache/node.toml")
"""Settings of the node on this machine, if it has one (docs/security.md)."""
NOBODY_THERE: Final = (
    "is a cluster running? `raftcache demo` starts one on this machine; --url or RAFTCACHE_URLS say"
    " where another one is"
)
URLS_HELP: Final = "Base URL of a node; repeat it to name others to try when that one fails."

EXIT_NO: Final = 1
"""The key is missing, or the condition does not hold."""
EXIT_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
"""No node took the request; nothing was applied."""
EXIT_UNKNOWN: Final = 4
"""The write may or may not have been applied."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A response, read to its end."""

    url: str
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def detail(self) -> str:
        """The reason of a failure: the detail of the problem document (RFC 9457), or the status."""
        if self.status == 401:
            if password_given() is None:
                return "the cluster has a password; set RAFTCACHE_PASSWORD to it"
            return "RAFTCACHE_PASSWORD is not the cluster's password"
        try:
            return str(self.json["detail"])
        except (ValueError, KeyError, TypeError):
            return f"HTTP status {self.status}"


class UnavailableError(Exception):
    """No node took the request; it was surely not applied."""


class OutcomeUnknownError(Exception):
    """The request was sent and no answer came."""


def reads_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the option ``--config``: the file of a node's settings, which says where the
    cluster is, and its password."""
    option = typer.Option(
        "--config",
        metavar="FILE",
        envvar="RAFTCACHE_CONFIG",
        help="Find the cluster, and its password, in the settings of a node.",
        show_default=f"{NODE_SETTINGS}, if there is one",
    )

    @functools.wraps(command)
    def configured(config: Path | None = None, **given: Any) -> None:
        if config is not None:
            os.environ["RAFTCACHE_CONFIG"] = str(config)
        command(**given)

    kinds = {**get_type_hints(command, include_extras=True), "config": Annotated[Path, option]}
    own = inspect.signature(command).parameters.values()
    more = inspect.Parameter("config", inspect.Parameter.KEYWORD_ONLY, default=None)
    configured.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [each.replace(annotation=kinds[each.name]) for each in (*own, more)]
    )
    configured.__annotations__ = kinds
    return configured


def base_urls(given: Sequence[str] | None) -> list[str]:
    """Base URLs from flags, else from RAFTCACHE_URLS (comma-separated), else from the settings of a
    node, else the default. The password in these settings is for their members only."""
    from_environment = os.environ.get("RAFTCACHE_URLS", "").split(",")
    urls = list(given or ()) or [url.strip() for url in from_environment if url.strip()]
    members, password = _cluster_of(urls)
    checked = [_checked(url) for url in urls or members or [DEFAULT_URL]]
    if password and set(checked) <= set(members):
        os.environ.setdefault("RAFTCACHE_PASSWORD", password)
    return checked


def _cluster_of(urls: Sequence[str]) -> tuple[list[str], str | None]:
    """The members, beginning with the node itself, and the password in the settings of a node."""
    named = os.environ.get("RAFTCACHE_CONFIG")
    try:
        settings = tomllib.loads(Path(named or NODE_SETTINGS).read_text())
        return [*dict.fromkeys(map(_checked, _addresses(settings)))], settings.get("password")
    except FileNotFoundError as error:
        if named:
            raise typer.BadParameter(f"{named}: {error.strerror}") from None
    except OSError as error:
        if named or not urls:
            raise typer.BadParameter(f"{named or NODE_SETTINGS}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise typer.BadParameter(f"{named or NODE_SETTINGS}: {error}") from None
    return [], None


def _addresses(settings: Mapping[str, Any]) -> list[str]:
    """The HTTP addresses in a node's settings. Its own is the first: ``members`` may have left."""
    own = os.environ.get("RAFTCACHE_NODE") or settings.get("node") or socket.gethostname()
    members = sorted(settings.get("members", ()), key=lambda member: member["id"] != own)
    address = os.environ.get("RAFTCACHE_ADDRESS") or settings.get("address", "")
    return [*address.split("/")[1:2], *(member["http"] for member in members)]


def _checked(url: str) -> str:
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        usable = parts.scheme == "http" and parts.hostname and (parts.port or 80)
    except ValueError:
        usable = None
    if usable and "@" in parts.netloc:
        # Neither accepted nor printed: every user of a machine can read command lines.
        raise typer.BadParameter("a URL has no password here; set RAFTCACHE_PASSWORD instead")
    if not usable:
        raise typer.BadParameter(f"{url!r}; it should be a base URL such as {DEFAULT_URL}")
    return f"http://{parts.netloc}"


def key_path(key: str, action: str = "") -> str:
    """Path of a key as given on the command line; it may have any bytes."""
    return "/v1/keys/" + quote(os.fsencode(key), safe="") + action


def ask(
    url: str,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 10.0,
) -> Answer:
    """One request to one node. ``UnavailableError`` when it cannot be reached, and
    ``OutcomeUnknownError`` when it was and does not answer."""
    parts = urlsplit(url)
    assert parts.hostname is not None
    connection = http.client.HTTPConnection(parts.hostname, parts.port or 80, timeout=timeout_s)
    try:
        try:
            connection.connect()
        except OSError as error:
            reason = why_not(error, parts.hostname, parts.port or 80)
            raise UnavailableError(f"{url}: {reason}") from None
        try:
            connection.request(method, path, body, {**credentials(), **(headers or {})})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise OutcomeUnknownError(
                f"{url}: no answer: {error or type(error).__name__}"
            ) from None
        return Answer(url, response.status, dict(response.headers.items()), content)
    finally:
        connection.close()


def request(
    urls: Sequence[str],
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 10.0,
) -> Answer:
    """One request to the first node that takes it.

    Raises:
        UnavailableError: none did: they cannot be reached, or answer 503.
        OutcomeUnknownError: a write was sent, and no answer came.
    """
    failures: list[str] = []
    reached = False
    for url in urls:
        try:
            answer = ask(url, method, path, body, headers, timeout_s)
        except UnavailableError as error:
            failures.append(str(error))
            continue
        except OutcomeUnknownError as error:
            reached = True
            if method not in ("GET", "HEAD"):
                raise
            failures.append(str(error))
            continue
        reached = True
        if answer.status != 503:
            return answer
        failures.append(f"{url}: {answer.detail}")
    raise UnavailableError("\n".join(failures if reached else [*failures, NOBODY_THERE]))
