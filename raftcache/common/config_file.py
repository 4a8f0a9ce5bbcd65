"""Reading of a node's configuration file, for the node and for the commands that address it."""

import os
import tomllib
from typing import Any


def read_config(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Parse a TOML file. Raises ``OSError``, or a ``ValueError`` that has the line number."""
    with open(path, "rb") as file:
        content = file.read()
    try:
        return tomllib.loads(content.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8 text; save the file as UTF-8") from None
