"""The format of passwords, secrets, user names and tokens.

A file is UTF-8 text with one credential per line, besides blank lines and comments. The first
credential is sent, and a node accepts all. A line that its author may not have meant literally is
rejected, because skipping it could lock clients out, and accepting it could let anyone in.

A value, such as a variable, a setting or an argument, is literal if it has one line. With several
lines, it has the format of a file, so the content of a file also works as a value.
"""

import re
from collections.abc import Iterator
from typing import Final

_COMMENT: Final = r"\s*#([#=*-]*|.*\s\S.*)\s*"
_AMBIGUITIES: Final = {
    r"\s*#.*": (
        "the line may be a comment or a credential; delete it, add a space after the #, or use a"
        " credential that does not start with #"
    ),
    r"\s.*|.*\s": "the line starts or ends with white space; remove it",
    r".*\s#.*": "a comment may follow the credential; move it to a line of its own",
    r"(;|//|--|/\*|<!--|::).*\s.*|(?i:rem)\s.*|[;/=*-]+|(-----|```).*": (
        "the line looks like a comment or a heading; start a comment with # and a space"
    ),
    r"[\"'\u2018\u201c].*[\"'\u2019\u201d]": "the line is in quotes; remove them",
    r"\{\{.*\}\}|\$\{\w+\}": "the line is a template's placeholder; write its value",
    r"requirepass\s.*|(export )?[A-Z_]*(PASSWORD|SECRET)=.*|(password|secret)( =|: ).*": (
        "the line looks like a setting; write only the credential"
    ),
}


class CredentialError(ValueError):
    """Credentials are ambiguous. The message has the source and the line, but not its text."""


def is_comment(line: str) -> bool:
    """Return whether ``line`` is evidently a comment, unlike a single word that starts with #."""
    return re.fullmatch(_COMMENT, line) is not None


def significant_lines(content: bytes, source: object) -> Iterator[tuple[str, str]]:
    """Yield ``source:number`` and the text of each line that is neither blank nor a comment.

    Raises:
        CredentialError: Such a line is not printable UTF-8.
    """
    text = content.decode("utf-8-sig", "surrogateescape")  # a comment may have any encoding
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        if not line.strip() or is_comment(line):
            continue
        place = f"{source}:{number}"
        if re.search(r"[\0\udc80-\udcff]", line):
            raise CredentialError(f"{place}: the line is not UTF-8 text; save the file as UTF-8")
        for character in line:
            if character != "\t" and not character.isprintable():
                code = f"U+{ord(character):04X}"
                raise CredentialError(f"{place}: remove the invisible character {code}")
        yield place, line


def credentials_in_file(content: bytes, source: object) -> list[bytes]:
    """Return the credentials, or raise a ``CredentialError`` that names ``source``."""
    found = []
    for place, line in significant_lines(content, source):
        for pattern, reason in _AMBIGUITIES.items():
            if re.fullmatch(pattern, line):
                raise CredentialError(f"{place}: {reason}")
        found.append(line.encode())
    return found


def parse_credentials(value: str | None, source: str = "credential") -> list[bytes]:
    """Return the credentials in a value, or raise a ``CredentialError`` that names ``source``."""
    content = (value or "").encode(errors="surrogateescape")
    lines = [line for line in content.removeprefix(b"\xef\xbb\xbf").splitlines() if line.strip()]
    # A shell's ``$(cat file)`` drops the null bytes of UTF-16, but keeps its byte order mark.
    if len(lines) > 1 or content.startswith((b"\xff\xfe", b"\xfe\xff")):
        return credentials_in_file(content, source)
    return lines


def first_credential(value: str | None, source: str = "credential") -> str | None:
    found = parse_credentials(value, source)
    return found[0].decode(errors="surrogateescape") if found else None


def first_credential_in_file(content: bytes, source: object) -> str | None:
    found = credentials_in_file(content, source)
    return found[0].decode() if found else None
