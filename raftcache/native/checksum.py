"""Detection of an outdated extension. ``setup.py`` runs this file outside the package."""

import zlib
from pathlib import Path


def source_checksum() -> int:
    """Return a checksum of the C sources. It has 31 bits, to fit a C ``long`` everywhere."""
    sources = sorted(Path(__file__).parent.rglob("*.[ch]"))
    return zlib.crc32(b"".join(path.read_bytes() for path in sources)) >> 1
