"""Output that cannot control a terminal, although it quotes keys, values or a server's replies."""

import sys


def printable(text: str, keep: str = "\n\t") -> str:
    """Replace unprintable characters, except ``keep``, with hexadecimal escapes of their bytes."""
    if text.isprintable():
        return text
    return "".join(x if x.isprintable() or x in keep else _escape(x) for x in text)


def _escape(character: str) -> str:
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors=errors))


def printable_key(key: str) -> str:
    """Return ``key`` as one unambiguous line."""
    return printable(key.replace("\\", r"\\"), keep="")


def echo(message: object, *, err: bool = False) -> None:
    """Print ``message`` with escapes, to standard error if ``err`` is set."""
    print(printable(str(message)), file=sys.stderr if err else sys.stdout, flush=True)
