"""Readable messages for connection, bind and TLS errors, shared by the client and the server."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import ssl

_NO_SUCH_HOST: Final = frozenset(
    getattr(socket, name) for name in ("EAI_NONAME", "EAI_NODATA") if hasattr(socket, name)
)
_UNKNOWN_CA: Final = "is not signed by a trusted CA"
_VERIFICATION: Final[Mapping[int, str]] = {
    2: _UNKNOWN_CA,
    3: "is signed by a CA that has no configured revocation list",
    7: _UNKNOWN_CA,
    8: "is signed by a CA that has no configured revocation list",
    9: "is not yet valid",
    10: "has expired",
    11: "cannot be verified: the revocation list is not yet valid",
    12: "cannot be verified: the revocation list has expired",
    18: _UNKNOWN_CA,
    19: _UNKNOWN_CA,
    20: _UNKNOWN_CA,
    21: _UNKNOWN_CA,
    23: "was revoked",
    26: "is not valid for this purpose (extended key usage)",
}
"""Descriptions of certificate verification errors, by OpenSSL ``X509_V_ERR_*`` code."""
_NAME_MISMATCH_CODES: Final = (62, 64)
_REASONS: Final[Mapping[str, str]] = {
    "ALERT_CERTIFICATE_EXPIRED": "{other} reports that {own} certificate has expired",
    "ALERT_CERTIFICATE_REVOKED": "{other} reports that {own} certificate was revoked",
    "ALERT_UNKNOWN_CA": "{other} does not trust the CA of {own} certificate",
    "ALERT_DECRYPT_ERROR": "{other} does not trust the signature on {own} certificate",
    "ALERT_CERTIFICATE_REQUIRED": "{other} requires a certificate, but none was presented",
    "ALERT_UNSUPPORTED_CERTIFICATE": (
        "{other} reports that {own} certificate is not valid for this purpose"
    ),
    "ALERT_BAD_CERTIFICATE": (
        "{other} rejected {own} certificate, possibly because of its names or validity period"
    ),
    "ALERT_CERTIFICATE_UNKNOWN": "{other} rejected {own} certificate",
    "ALERT_HANDSHAKE_FAILURE": "{other} requires a certificate or has no cipher in common",
    "ALERT_PROTOCOL_VERSION": "{other} uses an incompatible TLS version",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "{other} did not present a certificate",
    "UNSUPPORTED_PROTOCOL": "{other} supports only outdated TLS versions",
    "NO_SHARED_CIPHER": "{other} has no cipher in common",
    "WRONG_VERSION_NUMBER": "{other} does not use TLS on this port",
    "RECORD_LAYER_FAILURE": "{other} does not use TLS on this port",
}
"""Message templates for handshake errors, by the suffix of OpenSSL's reason name."""


def describe_address_error(error: OSError, host: str, port: int) -> str:
    """Describe why connecting to or listening on ``host:port`` failed with ``error``."""
    if isinstance(error, socket.gaierror):
        prefix = f"cannot resolve {host}"
        cause = (
            "no such host" if error.errno in _NO_SUCH_HOST else "no such host or no DNS response"
        )
        return f"{prefix}: {cause}"
    if isinstance(error, ConnectionRefusedError):
        return f"connection to {host}:{port} refused"
    if isinstance(error, TimeoutError):
        return f"connection to {host}:{port} timed out"
    return f"{host}:{port}: {error.strerror or error or type(error).__name__}"


def describe_tls_failure(error: ssl.SSLError, other: str = "the peer", own: str = "our") -> str:
    """Describe a failed handshake, with names such as "the client" and "this node's"."""
    import ssl  # slow to import, and not needed without TLS

    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _NAME_MISMATCH_CODES:
            name = error.verify_message.rpartition(" for ")[2].rstrip(".")
            return f"{other}'s certificate is not valid for the name {name}"
        problem = _VERIFICATION.get(error.verify_code, f"was rejected: {error.verify_message}")
        return f"{other}'s certificate {problem}"
    if isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError)):
        return f"{other} closed the connection during the TLS handshake"
    reason = getattr(error, "reason", None) or ""
    template = next((text for end, text in _REASONS.items() if reason.endswith(end)), None)
    return (
        f"TLS: {format_tls_reason(error)}"
        if template is None
        else template.format(other=other, own=own)
    )


def rejects_certificate(error: ssl.SSLError) -> bool:
    """Return whether ``error`` is an alert with which the peer rejected the local certificate."""
    reason = getattr(error, "reason", None) or ""
    return re.search("ALERT_.*(CERTIFICATE|_CA|DECRYPT_E)", reason) is not None


def format_tls_reason(error: ssl.SSLError) -> str:
    return (getattr(error, "reason", None) or "malformed").lower().replace("_", " ")
