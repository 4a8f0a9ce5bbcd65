"""HTTP for the command line, over the standard library.

``http.client`` and not aiohttp: it imports in a tenth of the time, and a shell command makes one
request at a time. When a node cannot be reached or answers 503, nothing was applied, and the next
node is asked. A write that was sent and got no answer is not sent again: its outcome is unknown,
and the command says so.

Who asks, and whom to trust, is in the environment: flags and a node's settings are put there.
"""

from __future__ import annotations

import base64
import functools
import http.client
import json
import os
import re
import socket
import ssl
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

from raftcache.runtime.addresses import why_not
from raftcache.tools.errors import UsageError

DEFAULT_URL: Final = "http://127.0.0.1:8001"
NODE_SETTINGS: Final = Path("/etc/raftcache/node.toml")
"""Settings of the node on this machine, if it has one (docs/security.md)."""
NOBODY_THERE: Final = (
    "is a cluster running? `raftcache demo` starts one on this machine; --url or RAFTCACHE_URLS say"
    " where another one is"
)
_NODES_OWN: Final = "RAFTCACHE_TLS_NODE_FILES"
"""The variable with the files of a node's settings that are trusted beside the system's CAs."""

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
            if (user := user_given()) is not None:
                return f"RAFTCACHE_PASSWORD is not a password of the user {user}"
            return "RAFTCACHE_PASSWORD is not the cluster's password"
        try:
            return str(self.json["detail"])
        except (ValueError, KeyError, TypeError):
            return f"HTTP status {self.status}"


class UnavailableError(Exception):
    """No node took the request; it was surely not applied."""


class RefusedByTlsError(UnavailableError):
    """A node is there, but it and we do not get through the TLS handshake."""


class OutcomeUnknownError(Exception):
    """The request was sent and no answer came."""


def _variable(name: str) -> str | None:
    return os.environ.get(f"RAFTCACHE_{name}") or None


def _content(variable: str) -> bytes | None:
    """The content of the file that a variable names, if it does."""
    path = _variable(variable)
    try:
        return None if path is None else Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from None


def user_given() -> str | None:
    """The user for commands of ``raftcache``; ``None``: ``default``."""
    return _variable("USER")


def password_given() -> str | None:
    """The password for commands of ``raftcache``, from the same environment variables as a node's.
    Of several in a file, the first."""
    if (password := _variable("PASSWORD")) is not None:
        return password
    lines = (_content("PASSWORD_FILE") or b"").splitlines()
    return next((os.fsdecode(line) for line in lines if line.strip()), None)


def credentials() -> dict[str, str]:
    """The HTTP header fields with which commands of ``raftcache`` send user and password."""
    user, password = user_given(), password_given()
    if user is None and password is None:
        return {}
    token = base64.b64encode(os.fsencode(f"{user or 'default'}:{password or ''}")).decode()
    return {"Authorization": f"Basic {token}"}


def tls_given() -> bool:
    """Whether a file for TLS was named: addresses without a scheme speak it then."""
    return any(map(_variable, ("TLS_CA_FILE", "TLS_CERT_FILE")))


def ssl_context() -> ssl.SSLContext:
    """The context for connections to nodes, as flags, environment and ``base_urls`` say."""
    files = [_content(f"TLS_{name}_FILE") for name in ("CERT", "KEY", "CA", "CRL")]
    try:
        return _context(os.environ.get(_NODES_OWN, ""), *files)
    except (ValueError, OSError) as error:
        raise UsageError(f"TLS: {error}") from None


@functools.lru_cache(maxsize=1)
def _context(
    nodes_own: str, cert: bytes | None, key: bytes | None, ca: bytes | None, crl: bytes | None
) -> ssl.SSLContext:
    from raftcache.runtime import tls

    context = tls.context(server=False, cert=cert, key=key, ca=ca, crl=crl)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as curl: a CA need not be a root
    if ca is None:
        context.set_default_verify_paths()
        for file in filter(None, nodes_own.split(os.pathsep)):
            context.load_verify_locations(file)
    return context


def base_urls(given: Sequence[str] | None) -> list[str]:
    """Base URLs from flags, else from RAFTCACHE_URLS (comma-separated), else from the settings of a
    node, else the default. The password in these settings is for their members only."""
    from_environment = os.environ.get("RAFTCACHE_URLS", "").split(",")
    urls = list(given or ()) or [url.strip() for url in from_environment if url.strip()]
    return with_settings("http", urls, DEFAULT_URL.removeprefix("http://"))


def with_settings(protocol: str, given: Sequence[str], default: str) -> list[str]:
    """The addresses ``given``, else the members' for ``protocol`` in the settings of a node, else
    ``default``: as URLs, which begin with ``https`` where they speak TLS. What else these settings
    say about reaching the cluster goes into the environment, unless that has it."""
    named = _variable("CONFIG")
    members: list[str] = []
    try:
        settings = _read_settings(Path(named or NODE_SETTINGS))
        _take_tls(settings)
        members = [*dict.fromkeys(_members(settings, protocol))]
    except FileNotFoundError as error:
        if named:
            raise UsageError(f"{named}: {error.strerror}") from None
    except OSError as error:
        if named or not given:
            raise UsageError(f"{named or NODE_SETTINGS}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UsageError(f"{named or NODE_SETTINGS}: {error}") from None
    known = {url.partition("://")[2]: url for url in members}
    urls = [_checked(known.get(url, url)) for url in given or members or [default]]
    if members and set(urls) <= set(members) and password_given() is None:
        for name in ("password", "password_file"):
            if settings.get(name):
                os.environ[f"RAFTCACHE_{name.upper()}"] = str(settings[name])
    return urls


def _read_settings(path: Path) -> dict[str, Any]:
    """A node's settings. Paths of other files count from the directory of theirs."""
    settings = tomllib.loads(path.read_text())
    files = [name for name in settings if name.endswith(("_file", "-file"))]
    return settings | {name: str(path.parent / settings[name]) for name in files}


def _setting(settings: Mapping[str, Any], name: str) -> str:
    """A node's setting as text: from the environment, or its file, also by the name in Redis."""
    in_redis = name.replace("_ca_", "_ca_cert_").replace("_", "-")
    value = _variable(name.upper()) or settings.get(name) or settings.get(in_redis) or ""
    return ",".join(value) if isinstance(value, list) else str(value)


def _take_tls(settings: Mapping[str, Any]) -> None:
    """Trust a node's CAs and its own certificate, and show that where clients have to show one."""
    cert, key, ca = (_setting(settings, f"tls_{name}_file") for name in ("cert", "key", "ca"))
    os.environ[_NODES_OWN] = os.pathsep.join(x for x in (ca, cert) if os.access(x, os.R_OK))
    if _setting(settings, "tls_auth_clients") == "yes" and not _variable("TLS_CERT_FILE"):
        os.environ["RAFTCACHE_TLS_CERT_FILE"], os.environ["RAFTCACHE_TLS_KEY_FILE"] = cert, key


def _members(settings: Mapping[str, Any], protocol: str) -> list[str]:
    """The URLs in a node's settings. Its own is the first: ``members`` may have left."""
    own = _setting(settings, "node") or socket.gethostname()
    members = sorted(settings.get("members", ()), key=lambda member: member["id"] != own)
    parts = _setting(settings, "address").split("/")  # not by ``config``, whose import takes long
    own_address = dict(zip(("peer", "http", "resp"), parts, strict=False)).get(protocol)
    found = [x for x in (own_address, *(member.get(protocol) for member in members)) if x]
    if not found:
        if members and protocol == "http":
            raise LookupError("no member has an http address")
        return []
    port = found[0].rpartition(":")[2]
    binds = [bind.strip() for bind in _setting(settings, f"{protocol}_bind").split(",")]
    plain = any(bind.startswith("plain://") and bind.endswith(f":{port}") for bind in binds)
    tls = not plain and ("tls_cert_file" in settings or "tls-cert-file" in settings or tls_given())
    return [_checked(f"{'https' if tls else 'http'}://{address}") for address in found]


def _checked(url: str) -> str:
    if url.startswith("unix:"):
        return "unix:" + url.removeprefix("unix:").removeprefix("//")
    try:
        parts = urlsplit(url if "://" in url else f"{'https' if tls_given() else 'http'}://{url}")
        usable = parts.scheme in ("http", "https") and parts.hostname and (parts.port or 80)
    except ValueError:
        usable = None
    if "@" in url:
        # Neither accepted nor printed: every user of a machine can read command lines.
        raise UsageError("a URL has no password here; set RAFTCACHE_PASSWORD instead")
    if not usable:
        raise UsageError(f"{url!r}; it should be a base URL such as {DEFAULT_URL}")
    return f"{parts.scheme}://{parts.netloc}"


def member_url(member: Mapping[str, Any], asked: str) -> str:
    """The base URL of one of the ``members`` of which the node at the URL ``asked`` has told. Who
    has asked with TLS is not sent on without it."""
    url: str = member.get("url") or f"http://{member['http']}"
    return url.replace("http://", "https://") if asked.startswith("https:") else url


def key_path(key: str, action: str = "") -> str:
    """Path of a key as given on the command line; it may have any bytes."""
    return "/v1/keys/" + quote(os.fsencode(key), safe="") + action


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def connect(
    url: str, timeout_s: float, context: ssl.SSLContext | None = None
) -> http.client.HTTPConnection:
    """An open connection to the node with this base URL. Raises ``UnavailableError``. With TLS 1.3
    a node refuses a certificate only after this: see ``refusal``."""
    parts = urlsplit(url)
    connection: http.client.HTTPConnection
    if parts.scheme == "unix":
        connection = _UnixConnection(url.removeprefix("unix:"), timeout_s)
    elif parts.scheme == "https":
        context = context or ssl_context()
        connection = http.client.HTTPSConnection(parts.netloc, timeout=timeout_s, context=context)
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=timeout_s)
    try:
        connection.connect()
    except OSError as error:
        connection.close()
        if isinstance(error, ssl.SSLError):
            raise RefusedByTlsError(f"{url}: {why_tls_failed(error)}") from None
        if parts.scheme == "unix":
            raise UnavailableError(f"{url}: {error.strerror or error}") from None
        reason = why_not(error, connection.host, connection.port)
        raise UnavailableError(f"{url}: {reason}") from None
    return connection


def refusal(error: BaseException) -> str | None:
    """Why a node has refused our certificate, if that is what ``error`` in its answer means. It has
    then read no request."""
    reason = getattr(error, "reason", None) or ""
    if isinstance(error, ssl.SSLError) and re.search("ALERT_.*(CERTIFICATE|_CA|DECRYPT_E)", reason):
        return why_tls_failed(error)
    return None


def why_tls_failed(error: ssl.SSLError) -> str:
    """The reason, and the flag that may help."""
    from raftcache.runtime import tls

    reason = tls.why_failed(error, "the node", "your")
    for words, advice in (
        ("that is trusted here", "name its CA with --cacert"),
        ("asks for a certificate", "give one with --cert and --key"),
        ("does not speak TLS", "use http://"),
    ):
        if words in reason:
            return f"{reason}; {advice}"
    return reason


def ask(
    url: str,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 10.0,
    context: ssl.SSLContext | None = None,
) -> Answer:
    """One request to one node. ``UnavailableError`` when it cannot be reached, and
    ``OutcomeUnknownError`` when it was and does not answer."""
    connection = connect(url, timeout_s, context)
    try:
        try:
            connection.request(method, path, body, {**credentials(), **(headers or {})})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            if (reason := refusal(error)) is not None:
                raise RefusedByTlsError(f"{url}: {reason}") from None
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
            reached |= isinstance(error, RefusedByTlsError)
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
