"""Installation details shared by ``setup.py`` and ``raftcache.native``.

``setup.py`` runs this file before the package is importable, so it uses only the standard library.
"""

import os
import zlib
from pathlib import Path
from typing import Final

DIRECTORY: Final = Path(__file__).resolve().parent
OPT_IN: Final = "RAFTCACHE_PURE_PYTHON"
"""The environment variable that selects pure Python if it is 1, at build time and at run time."""
MARKER: Final = "PURE_PYTHON"
"""Name of the file that ``setup.py`` installs instead of the C extension to select pure Python."""


def pure_python_requested() -> bool:
    return os.environ.get(OPT_IN) == "1"


def source_checksum() -> int:
    """Return a checksum of the C sources. It has 31 bits, to fit a C ``long`` everywhere."""
    sources = sorted(DIRECTORY.rglob("*.[ch]"))
    return zlib.crc32(b"".join(path.read_bytes() for path in sources)) >> 1
