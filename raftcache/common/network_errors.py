"""Readable messages for connection, bind and TLS errors, shared by the client and the server."""

import re
import socket
from collections.abc import Mapping
from typing import Final
lazy import ssl

_NO_SUCH_HOST: Final = frozenset(
    getattr(socket, name) for name in ("EAI_NONAME", "EAI_NODATA") if hasattr(socket, name)
)
UNKNOWN_CA: Final = "is not signed by a trusted CA"
_WRONG_PURPOSE: Final = (
    "is not valid for this purpose: it needs the key usage digitalSignature, and it and its CAs"
    " must allow serverAuth for a server and clientAuth for a client"
)
_WEAK_KEY: Final = "has a weak key in its chain; use ECDSA P-256, or RSA with at least 2048 bits"
WEAK_DIGEST: Final = "has a weak signature in its chain; sign with SHA-256"
_VERIFICATION: Final[Mapping[int, str]] = {
    2: UNKNOWN_CA,
    3: "is signed by a CA that has no configured revocation list",
    7: UNKNOWN_CA,
    8: "is signed by a CA that has no configured revocation list",
    9: "is not yet valid",
    10: "has expired",
    11: "cannot be verified: the revocation list is not yet valid",
    12: "cannot be verified: the revocation list has expired",
    18: UNKNOWN_CA,
    19: UNKNOWN_CA,
    20: UNKNOWN_CA,
    21: UNKNOWN_CA,
    23: "was revoked",
    25: "has more intermediate CAs than the pathlen of a CA allows",
    26: _WRONG_PURPOSE,
    35: "cannot be verified: the CA of the revocation list needs the key usage cRLSign",
    47: "has a name that the nameConstraints of its CA do not allow",
    66: _WEAK_KEY,
    67: _WEAK_KEY,
    68: WEAK_DIGEST,
    79: "has an issuer that lacks CA:TRUE or the key usage keyCertSign",
}
"""Descriptions of certificate verification errors, by OpenSSL ``X509_V_ERR_*`` code."""
_NAME_MISMATCH_CODES: Final = (62, 64)
_REASONS: Final[Mapping[str, str]] = {
    "ALERT_CERTIFICATE_EXPIRED": "{other} reports that {own} certificate has expired",
    "ALERT_CERTIFICATE_REVOKED": "{other} reports that {own} certificate was revoked",
    "ALERT_UNKNOWN_CA": "{other} does not trust the CA of {own} certificate",
    "ALERT_DECRYPT_ERROR": "{other} does not trust the signature on {own} certificate",
    "ALERT_CERTIFICATE_REQUIRED": "{other} requires a certificate, but none was presented",
    "ALERT_UNSUPPORTED_CERTIFICATE": "{other} reports that {own} certificate " + _WRONG_PURPOSE,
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
    "RECORD_LAYER_FAILURE": "{other} does not use TLS on this port, or sent a corrupt record",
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
    reason = getattr(error, "reason", None) or "malformed"
    if reason in ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK"):
        return f"the certificate {_WEAK_KEY if 'KEY' in reason else WEAK_DIGEST}"
    return reason.lower().replace("_", " ")
