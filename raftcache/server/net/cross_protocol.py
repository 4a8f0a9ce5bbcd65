"""Bytes that no request of any port begins with: greetings of other protocols.

A web page can have browsers send them, with text of its choice inside: a TLS greeting has the name
and the session ticket of its server, a STUN message (WebRTC) has a user name. None of their lines
may be run. Most often, though, somebody has just configured TLS.
"""

from __future__ import annotations

from typing import Final

TLS_GREETING: Final = 0x16
"""The first byte of a connection with TLS: a record of the type *handshake* (RFC 8446)."""
NEEDS_TLS: Final = "This port speaks TLS, and the client does not"
_BLANK: Final = b"\t\n\v\f\r"


def refusal(data: bytes | bytearray, at: int = 0) -> str:
    """Why what begins at ``at`` is no request; empty when it may be one."""
    first = data[at]
    if 0x20 <= first < 0x7F or first in _BLANK:
        return ""
    if first == TLS_GREETING:
        return "this port has no TLS, connect without it or give the node a tls_cert_file"
    return f"no request begins with the byte {first}"


def is_http(words: list[bytes]) -> bool:
    """Whether a line is that of an HTTP request. Pages choose its method, which may be the name of
    a command: ``SET /key HTTP/1.1``."""
    return len(words) == 3 and words[2][:7] == b"HTTP/1." and words[1][:1] == b"/"
