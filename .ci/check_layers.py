"""Check that each layer of the C extension uses only itself and the layers below it.

In one translation unit, a header can use a name without including it, or declare it ahead of a
higher layer's definition. So each layer must also compile alone, and no two may declare one name.
"""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

LAYERS = ["base", "storage", "batches", "shortcuts", "compat", "dispatch.h", "module.c"]
"""From the lowest to the highest."""


def declared_names(source: str) -> Iterator[str]:
    """Yield the names at file scope, whose declarations clang-format starts in the first column."""
    for declaration in re.findall(r"^(?:[a-zA-Z]|\} )[^(={;]*.", source, re.MULTILINE):
        names = re.findall(r"(\w+)(?:[,;(\[]| =)", declaration)
        yield from (name for name in names if name != "__attribute__")


def compiler_errors(files: list[Path]) -> str:
    compiler = shlex.split(os.environ.get("CC", "cc"))
    options = ["-fsyntax-only", "-Werror", "-Wimplicit", "-Wnested-externs"]
    command = [*compiler, *options, "-isystem", sysconfig.get_path("include"), "-xc", "-"]
    includes = "".join(f'#include "{file}"\n' for file in files)
    source = f"#define PY_SSIZE_T_CLEAN\n#include <Python.h>\n{includes}"
    return subprocess.run(command, input=source, capture_output=True, text=True).stderr


def violations(root: Path) -> Iterator[str]:
    layer_of = {file: file.relative_to(root).parts[0] for file in sorted(root.rglob("*.[ch]"))}
    for unlisted in sorted({*layer_of.values()} - {*LAYERS}):
        yield f"{unlisted} is not listed in LAYERS"
    declared_in: dict[str, Path] = {}
    for rank, layer in enumerate(LAYERS):
        files = [file for file in layer_of if layer_of[file] == layer]
        for file in files:
            source = file.read_text()
            for header in re.findall(r'#include "(.+?)"', source):
                if layer_of.get((file.parent / header).resolve()) not in LAYERS[: rank + 1]:
                    yield f"{file} includes {header}, which is not in or below its layer"
            for name in declared_names(source):
                if layer_of[declared_in.setdefault(name, file)] != layer:
                    yield f"{declared_in[name]} declares {name}, which belongs to {layer}"
        if errors := compiler_errors(files):
            yield f"{layer} does not compile without the layers above it:\n{errors}"
            return  # the higher layers would repeat the errors


if __name__ == "__main__":
    sys.exit("\n".join(violations(Path("raftcache/native").resolve())) or 0)
