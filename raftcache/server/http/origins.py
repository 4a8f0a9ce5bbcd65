"""Protection against cross-site requests and DNS rebinding.

Browsers mark cross-site requests with ``Sec-Fetch-Site`` (Fetch Metadata) or ``Origin``. In a DNS
rebinding attack, the site's name is pointed at a node after the page has loaded, so the browser
treats the request as same-origin and lets the page read the response. The attacker's name is still
in ``Host``, however. A node therefore accepts only hosts that such a page cannot have: IP
addresses, member names, names in ``allowed_hosts`` or in its certificate, and names that do not
exist in public DNS.

Non-browser clients send neither ``Sec-Fetch-Site`` nor ``Origin``, so only the ``Host`` check
affects them.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Final

from multidict import CIMultiDictProxy

from raftcache.server.http.problems import ProblemError, ProblemType
from raftcache.server.http.transport.framing import host_name, host_of

ANY_HOST: Final = "*"
_PRIVATE_SUFFIXES: Final = (".localhost", ".internal", ".cluster.local")
"""Domain suffixes that cannot be registered: the local host (RFC 6761), private networks (ICANN,
2024; used by Docker and cloud providers) and Kubernetes services.
"""
_MAX_CACHED_HOSTS: Final = 1000


class AllowedHosts:
    """The host names that a node accepts.

    In ``allowed``, ``.example.com`` matches that domain and its subdomains, and ``*`` any name.
    """

    def __init__(self, allowed: Iterable[str] = ()) -> None:
        names = [name.lower().rstrip(".") for name in allowed]
        self._any = ANY_HOST in names
        self._names = {name.lstrip(".") for name in names}
        self._suffixes = (*_PRIVATE_SUFFIXES, *(name for name in names if name.startswith(".")))
        self.known: set[bytes] = set()
        """Cache of accepted ``Host`` values. Most requests use one of a few."""
        self.certificate_names: Sequence[str] = ()

    def allows(self, value: bytes) -> bool:
        """Return whether the node accepts this ``Host`` header value."""
        if value in self.known:
            return True
        name = host_name(value.decode("utf-8", "surrogateescape"))
        if name is None or not self._allows_name(name):
            return False
        if len(self.known) >= _MAX_CACHED_HOSTS:
            self.known.clear()  # otherwise early values could permanently crowd out those in use
        self.known.add(value)
        return True

    def _allows_name(self, name: str) -> bool:
        name = name.rstrip(".")
        # A single-label name belongs to a container, a service or a host on the local network.
        if self._any or "." not in name or name in self._names or name.endswith(self._suffixes):
            return True
        if {name, f"*.{name.partition('.')[2]}"} & {
            each.lower() for each in self.certificate_names
        }:
            return True
        try:
            ipaddress.ip_address(name.strip("[]"))
        except ValueError:
            return False
        return True

    def check(
        self, target: str, headers: CIMultiDictProxy[str], *, tls: bool, linkable: bool
    ) -> None:
        """Raise ``ProblemError`` if the request may have been sent by a page of another site.

        ``linkable`` means that a user may follow a link from another site to the endpoint.
        """
        # The host in an absolute-form target overrides the header (RFC 9112 section 3.2.2).
        for host in (headers.get("Host", ""), host_of(target)):
            if not self.allows(host.encode("utf-8", "surrogateescape")):
                raise ProblemError(
                    ProblemType.UNKNOWN_HOST,
                    f"The host {host[:80]!r} is not allowed. To allow it, add it to allowed_hosts"
                    " on this node.",
                )
        if not _same_origin(headers, tls, linkable):
            raise ProblemError(
                ProblemType.CROSS_ORIGIN,
                "Cross-origin requests are not allowed, except for links to pages outside /v1/.",
            )


def _same_origin(headers: CIMultiDictProxy[str], tls: bool, linkable: bool) -> bool:
    """Return whether a request passes the cross-origin check.

    The rules are those of Go's ``http.CrossOriginProtection``, but they apply to reads as well as
    writes. A cross-site request is allowed only if the user has followed a link.
    """
    site = headers.get("Sec-Fetch-Site")
    if site is None:
        origin = headers.get("Origin")
        host = headers.get("Host", "")
        if origin is None:
            return True
        # An opaque origin is ``null``, which matches no node. On a plaintext connection the page
        # may still use https, through a proxy that terminates TLS.
        scheme, _, site = origin.lower().partition("://")
        return host != "" and site == host.lower() and (scheme == "https" or not tls)
    if site in ("same-origin", "none"):
        return True
    # A user followed a link: the user sees the response, but the linking page does not.
    is_navigation = headers.get("Sec-Fetch-Mode") == "navigate"
    return is_navigation and linkable and headers.get("Sec-Fetch-Dest") == "document"
