"""Detection of input that belongs to another protocol.

Such input usually comes from a TLS misconfiguration, but it can also be a cross-protocol attack. A
web page can make a browser send messages that contain attacker-chosen text: the server name and
session ticket of a TLS ClientHello, or the user name of a STUN message (WebRTC). The server must
not execute any line of such input as a command.
"""

from typing import Final

TLS_HANDSHAKE_BYTE: Final = 0x16
"""First byte of a TLS connection: the record type *handshake* (RFC 8446)."""
NEEDS_TLS: Final = "This port requires TLS"
_WHITESPACE: Final = b"\t\n\v\f\r"


def rejection_reason(data: bytes | bytearray, offset: int = 0) -> str:
    """Return why the input at ``offset`` cannot start a request, or an empty string if it can."""
    first = data[offset]
    if 0x20 <= first < 0x7F or first in _WHITESPACE:
        return ""
    if first == TLS_HANDSHAKE_BYTE:
        return (
            "TLS is not enabled on this port; connect without TLS or set tls_cert_file on the node"
        )
    return f"a request cannot start with the byte {first}"


def is_http(args: list[bytes]) -> bool:
    """Detect an HTTP request line. A web page can choose the method, such as ``SET``."""
    return len(args) == 3 and args[2][:7] == b"HTTP/1." and args[1][:1] == b"/"
