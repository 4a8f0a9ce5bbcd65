"""The arguments of a client, and their defaults from the environment."""

import math
import operator
import os
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Final, TypedDict
from urllib.parse import unquote, urlsplit
lazy import ssl

lazy from cachetools import Cache

from raftcache.client.errors import InvalidRequest

type Duration = float | timedelta
"""A number of seconds or a ``timedelta``."""
type _TlsContext = ssl.SSLContext
type _Cache = Cache[Any, Any]
DEFAULT_URL: Final = "http://127.0.0.1:8001"
MAX_DURATION_S: Final = 2**53 // 1000
"""The longest TTL that a node accepts."""
DEFAULT_TIMEOUT_S: Final = 10.0
"""Long enough for a write that waits behind a command for all of ``max_command_time``."""
DEFAULT_MAX_CONNECTIONS: Final = 64


class Options(TypedDict, total=False):
    """The keyword arguments of ``Client`` and ``AsyncClient``, which document them."""

    timeout: Duration
    discover: bool
    user: str | None
    password: str | None
    token: str | None
    ca_file: str | os.PathLike[str] | None
    cert_file: str | os.PathLike[str] | None
    key_file: str | os.PathLike[str] | None
    tls: _TlsContext | None
    max_connections: int
    near: _Cache | None
    tracer_provider: Any


def seconds(duration: Duration, name: str, *, allow_zero: bool = False) -> float:
    """Validate the argument ``name``, and return it in seconds."""
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    try:
        valid = value > 0 or (allow_zero and value == 0)
    except TypeError:
        message = f"{name} must be a number of seconds or a timedelta, not {duration!r}."
        raise TypeError(message) from None
    if not valid:
        raise InvalidRequest(f"{name} must be greater than 0, not {duration!r}.")
    return value


def milliseconds(duration: Duration, name: str = "ttl") -> int:
    """Return a positive ``duration`` in milliseconds, at least 1, or 0 if it is infinite."""
    value = seconds(duration, name)
    if value <= MAX_DURATION_S:
        return round(value * 1000) or 1
    if value == math.inf:
        return 0
    raise InvalidRequest(f"{name} must be at most {MAX_DURATION_S} seconds, not {duration!r}.")


def integer(value: int, name: str, minimum: int = -(2**63)) -> int:
    """Validate the argument ``name`` as a signed 64-bit integer, and return it."""
    try:
        value = operator.index(value)
    except TypeError:
        raise TypeError(f"{name} must be an integer, not {value!r}.") from None
    if not minimum <= value < 2**63:
        raise InvalidRequest(f"{name} must be between {minimum} and {2**63 - 1}, not {value}.")
    return value


def getenv(name: str) -> str | None:
    return os.environ.get(f"RAFTCACHE_{name}") or None


def parse_urls(urls: str | Iterable[str] | None, options: Options) -> tuple[list[str], Options]:
    """Return the base URLs of the initial nodes, and the options with a URL's credentials."""
    if urls is None:
        urls = getenv("URLS") or DEFAULT_URL
    texts = [text.strip() for text in (urls.split(",") if isinstance(urls, str) else urls)]
    has_tls_options = any(map(options.get, ("tls", "ca_file", "cert_file", "key_file")))
    secure = has_tls_options or any(map(getenv, ("TLS_CA_FILE", "TLS_CERT_FILE")))
    user = options.get("user")
    password = options.get("password")
    token = options.get("token")
    if token is not None and (user is not None or password is not None):
        raise ValueError("token cannot be combined with user or password.")
    found = []
    for number, text in enumerate(filter(None, texts), start=1):
        if text.startswith("unix:"):
            if "@/" in text or "?" in text:  # as in redis-py; messages would reveal the password
                raise ValueError(f"URL {number} is invalid: unix: must be followed only by a path")
            found.append("unix:" + text.removeprefix("unix:").removeprefix("//"))
            continue
        try:
            parts = urlsplit(text if "://" in text else f"http{'s' * secure}://{text}")
            address = parts.netloc.rpartition("@")[2]
            address.encode("idna")  # rejects empty and overlong labels
            valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
            valid = valid and address.isascii() and " " not in address
        except ValueError:
            valid = False
        if not valid or parts.path.strip("/") or parts.query or parts.fragment:
            # The URL may contain a password.
            raise ValueError(
                f"URL {number} is invalid: expected an HTTP base URL such as {DEFAULT_URL}"
            )
        if parts.password is not None and user is None and password is None:
            pair = parts.username or "", parts.password
            user, password = (unquote(x, errors="surrogateescape") for x in pair)
        found.append(f"{parts.scheme}://{address}")
    if not found:
        raise ValueError("At least one URL is required.")
    schemes = {url.partition(":")[0] for url in found}
    if "http" in schemes and (has_tls_options or "https" in schemes):
        raise InvalidRequest(
            "An http:// URL cannot be combined with TLS options or an https:// URL, because it"
            " would send credentials and data in plaintext. Use https://."
        )
    return [*dict.fromkeys(found)], {**options, "user": user, "password": password}
