"""Tests that the C extension builds and loads or fails clearly."""

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.e2e

NATIVE = "raftcache/native"
EXTENSION = f"{NATIVE}/_core{sysconfig.get_config_var('EXT_SUFFIX')}"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Copy the build files and ``raftcache.native``, without any build output."""
    root = tmp_path / "checkout"
    ignore_build_output = shutil.ignore_patterns("*.so", "__pycache__")
    for package in NATIVE, "raftcache/common":
        shutil.copytree(ROOT / package, root / package, ignore=ignore_build_output)
    for name in "setup.py", "pyproject.toml", "README.md", "LICENSE":
        shutil.copy(ROOT / name, root)
    shutil.copy(ROOT / "raftcache/__init__.py", root / "raftcache")
    return root


def python(directory: Path, code: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(directory)} | variables,
        capture_output=True,
        text=True,
    )


def build(checkout: Path, kind: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Call the build backend as pip does."""
    code = f"from setuptools import build_meta; build_meta.build_{kind}('dist')"
    return python(checkout, code, **variables)


def load(directory: Path, **variables: str) -> str:
    """Return the name of the loaded module, or the error."""
    result = python(
        directory, "from raftcache.native import core; print(core.__name__)", **variables
    )
    return result.stdout.strip().removeprefix("raftcache.native.") or result.stderr


@pytest.mark.parametrize("kind", ["wheel", "editable"])
@pytest.mark.parametrize("compiler", ["false", "no-such-cc"])
def test_build_needs_a_compiler_only_on_request(checkout: Path, kind: str, compiler: str) -> None:
    result = build(checkout, kind, CC=compiler, RAFTCACHE_REQUIRE_EXTENSION="1")
    assert result.returncode != 0 and compiler in result.stderr
    result = build(checkout, kind, CC=compiler)
    assert result.returncode == 0, result.stderr


def replace_c_sources(checkout: Path, source: str) -> None:
    for path in (checkout / NATIVE).rglob("*.c"):
        path.unlink()
    (checkout / NATIVE / "module.c").write_text(source)


def test_compiler_warning_fails_the_build_only_on_request(checkout: Path) -> None:
    replace_c_sources(checkout, "static int unused;\n")
    assert build(checkout, "wheel", RAFTCACHE_REQUIRE_EXTENSION="1").returncode == 0
    result = build(checkout, "wheel", RAFTCACHE_REQUIRE_EXTENSION="1", CPPFLAGS="-Werror")
    assert result.returncode != 0 and "unused" in result.stderr


def test_wheel_omits_the_extension_of_an_earlier_build(checkout: Path) -> None:
    for source, compiles in ("", True), ("#error", False):
        replace_c_sources(checkout, source)
        assert build(checkout, "wheel").returncode == 0
        (wheel,) = checkout.glob("dist/*.whl")
        with zipfile.ZipFile(wheel) as archive:
            assert (EXTENSION in archive.namelist()) == compiles


@pytest.mark.parametrize("content", [None, b"not a shared library"], ids=["missing", "broken"])
def test_unusable_extension_is_an_error(checkout: Path, content: bytes | None) -> None:
    if content is not None:
        (checkout / EXTENSION).write_bytes(content)
    error = load(checkout)
    assert "ImportError: cannot load the C extension" in error and "It needs a C compiler" in error


def test_extension_older_than_its_sources_is_an_error(checkout: Path) -> None:
    shutil.copy(ROOT / EXTENSION, checkout / EXTENSION)
    assert load(checkout) == "_core"
    with next((checkout / NATIVE).rglob("*.h")).open("a") as header:
        header.write("\n")
    assert "the C sources have changed" in load(checkout)


def test_demo_ignores_a_checkout_in_the_working_directory(checkout: Path) -> None:
    command = [sys.executable, "-P", "-m", "raftcache", "demo", "--nodes=1", "--port=0"]
    subprocess.run([*command, "--run=true"], cwd=checkout, check=True, timeout=120)
