"""Connection settings of the CLI, and the HTTP client of its administrative commands.

These commands address individual nodes. ``http.client`` imports about 10 times faster than aiohttp.
If a node is unreachable or returns 503, the next node is tried. A write with an unknown outcome is
never retried.

Credentials and TLS options are read from environment variables. Command-line flags and the local
node's configuration are copied into the environment first.
"""

import base64
import contextlib
import functools
import glob
import http.client
import json
import os
import socket
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from raftcache.common.config_file import read_config
from raftcache.common.credential_format import first_credential, first_credential_in_file
from raftcache.common.network_errors import (
    describe_address_error,
    describe_tls_failure,
    rejects_certificate,
)
from raftcache.tools.errors import EXIT_UNAVAILABLE, EXIT_UNKNOWN, CommandError, UsageError
lazy from raftcache.common.trust import enable_revocation
lazy from raftcache.runtime import tls

DEFAULT_URL: Final = "http://127.0.0.1:8001"
NODE_CONFIG_PATH: Final = Path("/etc/raftcache/node.toml")
"""Default path of the configuration file of a node on this host (see docs/operate/systemd.md)."""
NO_CLUSTER_HINT: Final = (
    "No other address was tried. Specify a running node with --url or RAFTCACHE_URLS, or start a"
    " local cluster with `raftcache demo`."
)
CONNECTION_OPTIONS: Final = {
    "config": ("CONFIG", "Read addresses, password and CA from a node configuration file."),
    "cacert": ("TLS_CA_FILE", "CA certificates to trust instead of the system CAs."),
    "cert": ("TLS_CERT_FILE", "Client certificate for mutual TLS."),
    "key": ("TLS_KEY_FILE", "Private key for --cert."),
    "crl": ("TLS_CRL_FILE", "Certificate revocation list for verifying nodes."),
    "user": ("USER", "User name for authentication. Set the password in RAFTCACHE_PASSWORD."),
}
"""Connection flags, each with its environment variable suffix and help text."""
_NODE_TLS_FILES_VAR: Final = "RAFTCACHE_TLS_NODE_FILES"
"""Lists the local node's certificate files, which the CLI trusts in addition to the system CAs."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A fully read HTTP response."""

    url: str
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def outcome_unknown(self) -> bool:
        """Whether the status is a server error that may occur after the request was applied."""
        return self.status >= 500 and self.status not in (503, 507)

    @property
    def detail(self) -> str:
        """The error message: ``detail`` from the problem document (RFC 9457), or the status."""
        if self.status == 401:
            return describe_auth_failure()
        try:
            return str(self.json["detail"])
        except ValueError, KeyError, TypeError:
            return f"HTTP status {self.status}"


class UnavailableError(CommandError):
    """No node accepted the request. It was not applied and is safe to retry."""

    code = EXIT_UNAVAILABLE


class TlsHandshakeError(UnavailableError):
    """The node is reachable, but the TLS handshake failed."""


class OutcomeUnknownError(CommandError):
    """The request was sent, but no response shows whether it was applied."""

    code = EXIT_UNKNOWN


def _getenv(name: str) -> str | None:
    return os.environ.get(f"RAFTCACHE_{name}") or None


def _read_env_file(variable: str) -> bytes | None:
    """Return the contents of the file named by ``RAFTCACHE_<variable>``, if that is set."""
    path = _getenv(variable)
    try:
        return None if path is None else Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from None


def configured_user() -> str | None:
    """Return the user name for CLI commands, or None for the ``default`` user."""
    return first_credential(_getenv("USER"), "RAFTCACHE_USER")


def configured_password() -> str | None:
    """Return the first password in ``RAFTCACHE_PASSWORD`` or ``RAFTCACHE_PASSWORD_FILE``."""
    if password := first_credential(_getenv("PASSWORD"), "RAFTCACHE_PASSWORD"):
        return password
    content = _read_env_file("PASSWORD_FILE") or b""
    return first_credential_in_file(content, _getenv("PASSWORD_FILE"))


def describe_auth_failure() -> str:
    """Return the message for status 401."""
    path = _getenv("PASSWORD_FILE")
    user = configured_user()
    if configured_password() is None:
        cause = f"{path} is empty, or has only comments; correct it, or " if path else ""
        return f"authentication required: {cause}set RAFTCACHE_PASSWORD"
    source = "RAFTCACHE_PASSWORD" if _getenv("PASSWORD") else f"password in {path}"
    return f"authentication failed: invalid {source}" + (f" for user {user}" if user else "")


def auth_headers() -> dict[str, str]:
    """Return the ``Authorization`` header for the configured user and password, if any."""
    user = configured_user()
    password = configured_password()
    if user is None and password is None:
        return {}
    token = base64.b64encode(os.fsencode(f"{user or 'default'}:{password or ''}")).decode()
    return {"Authorization": f"Basic {token}"}


def is_tls_configured() -> bool:
    """Return whether addresses without a URL scheme use TLS."""
    return any(map(_getenv, ("TLS_CA_FILE", "TLS_CERT_FILE")))


def ssl_context() -> ssl.SSLContext:
    """Return the TLS context, including any node configuration that ``base_urls`` has loaded."""
    files = [_read_env_file(f"TLS_{name}_FILE") for name in ("CERT", "KEY", "CA", "CRL")]
    try:
        return _build_ssl_context(os.environ.get(_NODE_TLS_FILES_VAR, ""), *files)
    except (ValueError, OSError) as error:
        raise UsageError(f"TLS: {error}") from None


@functools.lru_cache(maxsize=1)
def _build_ssl_context(
    node_files: str, cert: bytes | None, key: bytes | None, ca: bytes | None, crl: bytes | None
) -> ssl.SSLContext:
    context = tls.context(server=False, cert=cert, key=key, ca=ca, crl=crl)
    if ca is None:
        context.set_default_verify_paths()
        for file in filter(None, node_files.split(os.pathsep)):
            with contextlib.suppress(OSError):  # ``status`` must be able to report a damaged file
                context.load_verify_locations(file)
        if crl is not None:
            enable_revocation(context)
    return context


def base_urls(addresses: Sequence[str] | None) -> list[str]:
    """Return URLs from ``--url``, ``RAFTCACHE_URLS``, the node's configuration or the default."""
    urls = split_addresses(addresses, "RAFTCACHE_URLS")
    return resolve_urls("http", urls, DEFAULT_URL.removeprefix("http://"))


def split_addresses(values: Sequence[str] | None, variable: str) -> list[str]:
    """Split the comma-separated ``values``, or else the environment ``variable``."""
    if values and any("@" in value for value in values):
        return [*values]  # an error message would show part of a password that has a comma
    if values:
        return [address.strip() for value in values for address in value.strip(", ").split(",")]
    return [*filter(None, map(str.strip, os.environ.get(variable, "").split(",")))]


def _local_config() -> Path:
    """Return ``NODE_CONFIG_PATH`` or, without that file, the first one in a subdirectory."""
    nested = map(Path, sorted(glob.glob(f"{NODE_CONFIG_PATH.parent}/*/{NODE_CONFIG_PATH.name}")))
    return NODE_CONFIG_PATH if os.path.exists(NODE_CONFIG_PATH) else next(nested, NODE_CONFIG_PATH)


def resolve_urls(protocol: str, addresses: Sequence[str], default: str) -> list[str]:
    """Resolve node addresses to URLs, using the local node's configuration if there is one.

    TLS options from the configuration are copied into the environment unless they are already set.
    The configured password is copied only if every URL belongs to a configured member.

    Args:
        protocol: ``http`` or ``resp``.
        addresses: Explicit addresses. If empty, the configured members are used.
        default: Address to use if there are neither explicit addresses nor members.

    Returns:
        URLs whose scheme is ``https`` if the listener uses TLS, regardless of ``protocol``.

    Raises:
        UsageError: An address or the configuration file is invalid.
    """
    config_path = _getenv("CONFIG")
    path = Path(config_path or _local_config())
    members: list[str] = []
    try:
        settings = _read_settings(path)
        _apply_tls_settings(settings)
        members = [*dict.fromkeys(_member_urls(settings, protocol))]
    except FileNotFoundError as error:
        if config_path:
            raise UsageError(f"{config_path}: {error.strerror}") from None
    except OSError as error:
        if config_path or not addresses:
            raise UsageError(f"{path}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UsageError(f"{path}: {error}") from None
    known = {url.partition("://")[2]: url for url in members}
    urls = [_normalize_url(known.get(url, url)) for url in addresses or members or [default]]
    if members and set(urls) <= set(members) and configured_password() is None:
        for name in ("password", "password_file"):
            if settings.get(name):
                os.environ[f"RAFTCACHE_{name.upper()}"] = str(settings[name])
    return urls


def _read_settings(path: Path) -> dict[str, Any]:
    """Read a node's configuration file and resolve file paths relative to its directory."""
    settings = read_config(path)
    files = [name for name in settings if name.endswith(("_file", "-file"))]
    return settings | {name: str(path.parent / settings[name]) for name in files}


def _get_setting(settings: Mapping[str, Any], name: str) -> str:
    """Return a setting from the environment, or else from the file, also under its Redis name."""
    redis_name = name.replace("_ca_", "_ca_cert_").replace("_", "-")
    value = _getenv(name.upper()) or settings.get(name) or settings.get(redis_name) or ""
    return ",".join(value) if isinstance(value, list) else str(value)


def _apply_tls_settings(settings: Mapping[str, Any]) -> None:
    """Trust the node's CAs and certificate, and present that certificate if mTLS is required."""
    cert, key, ca = (_get_setting(settings, f"tls_{name}_file") for name in ("cert", "key", "ca"))
    os.environ[_NODE_TLS_FILES_VAR] = os.pathsep.join(
        x for x in (ca, cert) if os.access(x, os.R_OK)
    )
    if _get_setting(settings, "tls_auth_clients") == "yes" and not _getenv("TLS_CERT_FILE"):
        os.environ["RAFTCACHE_TLS_CERT_FILE"] = cert
        os.environ["RAFTCACHE_TLS_KEY_FILE"] = key


def _split_addresses(text: str) -> dict[str, str]:
    """Split ``peer/http/resp`` as ``config`` does, which is too slow to import here."""
    return dict(zip(("peer", "http", "resp"), map(str.strip, text.split("/")), strict=False))


def _member_urls(settings: Mapping[str, Any], protocol: str) -> list[str]:
    """Return the member URLs, with the node's own first because the others may have left."""
    node_id = _get_setting(settings, "node") or socket.gethostname()
    if isinstance(members := settings.get("members", ()), str):
        pairs = (part.partition("=") for part in members.split(",") if part.strip())
        members = [{"id": name.strip()} | _split_addresses(text) for name, _, text in pairs]
    members = sorted(members, key=lambda member: member["id"] != node_id)
    own_address = _split_addresses(_get_setting(settings, "address")).get(protocol)
    found = [x for x in (own_address, *(member.get(protocol) for member in members)) if x]
    if not found:
        if members and protocol == "http":
            raise LookupError("no member has an HTTP address")
        return []
    port = found[0].rpartition(":")[2]
    binds = [bind.strip() for bind in _get_setting(settings, f"{protocol}_bind").split(",")]
    plain = any(bind.startswith("plain://") and bind.endswith(f":{port}") for bind in binds)
    tls = not plain and (
        "tls_cert_file" in settings or "tls-cert-file" in settings or is_tls_configured()
    )
    return [_normalize_url(f"{'https' if tls else 'http'}://{address}") for address in found]


def _normalize_url(url: str) -> str:
    if url.startswith("unix:"):
        return "unix:" + url.removeprefix("unix:").removeprefix("//")
    try:
        parts = urlsplit(
            url if "://" in url else f"{'https' if is_tls_configured() else 'http'}://{url}"
        )
        usable = parts.scheme in ("http", "https") and parts.hostname and (parts.port or 80)
    except ValueError:
        usable = None
    if "@" in url:
        # Do not accept or print the URL: command lines are visible to all local users.
        raise UsageError("URLs must not contain a password; set RAFTCACHE_PASSWORD instead")
    if not usable:
        raise UsageError(f"invalid URL {url!r}: expected an HTTP base URL such as {DEFAULT_URL}")
    return f"{parts.scheme}://{parts.netloc}"


def member_url(member: Mapping[str, Any], source_url: str) -> str:
    """Return the base URL of a member reported by the node at ``source_url``.

    If ``source_url`` uses TLS, so does the result, which prevents a downgrade to plaintext.
    """
    url: str = member.get("url") or f"http://{member['http']}"
    return url.replace("http://", "https://") if source_url.startswith("https:") else url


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
    """Connect to the node at ``url``, or raise ``UnavailableError``.

    With TLS 1.3, a client certificate is rejected only later: see ``certificate_rejection_reason``.
    """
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
            raise TlsHandshakeError(f"{url}: {describe_tls_error(error)}") from None
        if parts.scheme == "unix":
            raise UnavailableError(f"{url}: {error.strerror or error}") from None
        reason = describe_address_error(error, connection.host, connection.port)
        raise UnavailableError(f"{url}: {reason}") from None
    return connection


def certificate_rejection_reason(error: BaseException) -> str | None:
    """Return why the node rejected the client certificate, or None for any other ``error``.

    A node that rejects the certificate has not read the request.
    """
    if isinstance(error, ssl.SSLError) and rejects_certificate(error):
        return describe_tls_error(error)
    return None


def describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS handshake failure and suggest a remedy if one is known."""
    return add_tls_hint(describe_tls_failure(error, "the node", "your"))


def add_tls_hint(reason: str) -> str:
    """Append a remedy to ``reason`` if it describes a TLS failure that has one."""
    for fragment, hint in (
        ("is not signed by a trusted CA", "specify its CA with --cacert"),
        ("requires a certificate", "provide one with --cert and --key"),
        ("does not use TLS", "use http://"),
    ):
        if fragment in reason:
            return f"{reason}; {hint}"
    return reason


def request_node(
    url: str,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 10.0,
    context: ssl.SSLContext | None = None,
) -> HttpResponse:
    """Send one request to one node and return the response.

    Raises:
        UnavailableError: The node is unreachable, or the TLS handshake failed.
        OutcomeUnknownError: The request was sent, but no response was received.
    """
    connection = connect(url, timeout_s, context)
    try:
        try:
            connection.request(method, path, body, {**auth_headers(), **(headers or {})})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            if (reason := certificate_rejection_reason(error)) is not None:
                raise TlsHandshakeError(f"{url}: {reason}") from None
            raise OutcomeUnknownError(
                f"{url}: no response: {str(error) or type(error).__name__}"
            ) from None
        return HttpResponse(url, response.status, dict(response.headers.items()), content)
    finally:
        connection.close()


def request(
    urls: Sequence[str],
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 10.0,
) -> HttpResponse:
    """Send a request to each URL in order until a node accepts it.

    Raises:
        UnavailableError: Every node is unreachable or returned 503.
        OutcomeUnknownError: A write was sent, but no response was received.
    """
    failures: list[str] = []
    reached = False
    for url in urls:
        try:
            response = request_node(url, method, path, body, headers, timeout_s)
        except UnavailableError as error:
            reached |= isinstance(error, TlsHandshakeError)
            failures.append(str(error))
            continue
        except OutcomeUnknownError as error:
            reached = True
            if method not in ("GET", "HEAD"):
                raise
            failures.append(str(error))
            continue
        reached = True
        if response.status != 503:
            return response
        failures.append(f"{url}: {response.detail}")
    raise UnavailableError("\n".join(failures if reached else [*failures, NO_CLUSTER_HINT]))


def fetch_cluster_status(urls: Sequence[str]) -> tuple[str, Mapping[str, Any]]:
    """Return the URL and the cluster status of the first node that responds."""
    response = request(urls, "GET", "/v1/cluster", timeout_s=3)
    if response.status != 200:
        raise UnavailableError(f"{response.url}: {response.detail}")
    return response.url, response.json
