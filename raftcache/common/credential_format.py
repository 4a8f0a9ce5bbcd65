"""The format of passwords, secrets, user names and tokens, whatever their source.

Each non-blank line is one credential, so the content of a file also works in a variable, a setting
or an argument. The first line is sent, and a node accepts every line. Spaces are significant.
"""

from __future__ import annotations


def parse_credentials(content: str | bytes | None) -> list[bytes]:
    if isinstance(content, str):
        content = content.encode(errors="surrogateescape")
    return [line for line in (content or b"").splitlines() if line.strip()]


def first_credential(content: str | bytes | None) -> str | None:
    found = parse_credentials(content)
    return found[0].decode(errors="surrogateescape") if found else None
