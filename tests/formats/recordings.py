"""The location of the recordings, and the advice after a failure."""

import json
from pathlib import Path
from typing import Any, Final

import pytest

from raftcache.runtime.cluster_version import STORED_VERSIONS

ADVICE: Final = """
This build is incompatible with the recordings of a cluster version that it claims to support.
Its replicas would diverge from those of other builds, or misread their data. Undo the change, or
add a cluster version and record it with `python -m tests.formats`. Do not record an existing
version again. See docs/development/formats.md, which also lists the exceptions."""

each_version: Final = pytest.mark.parametrize("version", STORED_VERSIONS)


def directory_of(version: int) -> Path:
    return Path(__file__).parent / "data" / f"version-{version}"


def path_of(version: int, name: str) -> Path:
    path = directory_of(version) / name
    assert path.exists(), f"{path} is missing. Record a new version with `python -m tests.formats`."
    return path


def recorded(version: int, name: str) -> Any:
    return json.loads(path_of(version, name).read_bytes())


def to_json(content: dict[str, Any]) -> bytes:
    """Encode one item per line, so that the files of two versions can be compared."""
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in content.items())
    return ("{\n" + ",\n".join(lines) + "\n}\n").encode()
