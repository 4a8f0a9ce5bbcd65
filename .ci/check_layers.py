"""Check that each layer of the C extension uses only itself and the layers below it.

A file can use another file's name by including its header, or by repeating its declaration. So this
checks the includes, and that each name belongs to one part, which is a header and its ``.c`` file.
The compiler reports undeclared names, and declarations within a function (see ``setup.py``).
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

LAYERS = ["base", "storage", "batches", "shortcuts", "compat", "dispatch", "module"]
"""From the lowest to the highest."""


def declared_names(source: str) -> Iterator[str]:
    """Yield the names at file scope, whose declarations clang-format starts in the first column."""
    for declaration in re.findall(r"^(?:[a-zA-Z]|\} )[^(={;:]*.", source, re.MULTILINE):
        names = re.findall(r"(\w+)(?:[,;(\[]| =)", declaration)
        yield from (name for name in names if name != "__attribute__")


def violations(root: Path) -> Iterator[str]:
    part_of = {file: file.relative_to(root).with_suffix("") for file in root.rglob("*.[ch]")}
    layer_of = {file: part.parts[0] for file, part in sorted(part_of.items())}
    for unlisted in sorted({*layer_of.values()} - {*LAYERS}):
        yield f"{unlisted} is not listed in LAYERS"
    declared_in: dict[str, Path] = {}
    for rank, layer in enumerate(LAYERS):
        for file in (file for file in layer_of if layer_of[file] == layer):
            source = file.read_text()
            for header in re.findall(r'#include "(.+?)"', source):
                if layer_of.get((file.parent / header).resolve()) not in LAYERS[: rank + 1]:
                    yield f"{file} includes {header}, which is not in or below its layer"
            for name in declared_names(source):
                other = declared_in.setdefault(name, file)
                if part_of[other] != part_of[file]:
                    yield f"{other} and {file} both declare {name}"


if __name__ == "__main__":
    sys.exit("\n".join(violations(Path("raftcache/native").resolve())) or 0)
