"""Tests that the C extension builds and loads or fails clearly, and that pure Python is opt-in."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from raftcache.native import ENABLED
from raftcache.native.installation import DIRECTORY, MARKER, OPT_IN

pytestmark = pytest.mark.integration

ROOT = DIRECTORY.parents[1]
NATIVE = "raftcache/native"
EXTENSION = f"{NATIVE}/_core{sysconfig.get_config_var('EXT_SUFFIX')}"
PURE = {OPT_IN: "1"}


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Copy the build files and ``raftcache.native``, without any build output."""
    root = tmp_path / "checkout"
    ignore_build_output = shutil.ignore_patterns("*.so", "__pycache__", MARKER)
    shutil.copytree(DIRECTORY, root / NATIVE, ignore=ignore_build_output)
    shutil.copytree(ROOT / "raftcache/client", root / "raftcache/client")
    for name in "setup.py", "pyproject.toml", "README.md", "LICENSE", "raftcache/__init__.py":
        shutil.copy(ROOT / name, root / name)
    return root


def python(directory: Path, code: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != OPT_IN}
    return subprocess.run(
        [sys.executable, "-c", code],
        cwd=directory,
        env=environment | {"PYTHONPATH": str(directory)} | variables,
        capture_output=True,
        text=True,
    )


def build(checkout: Path, kind: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Call the build backend as pip does."""
    code = f"from setuptools import build_meta; build_meta.build_{kind}('dist')"
    return python(checkout, code, **variables)


def load(directory: Path, **variables: str) -> str:
    """Return the name of the selected implementation, or the last line of the error."""
    result = python(
        directory, "from raftcache.native import core; print(core.__name__)", **variables
    )
    return (result.stdout + result.stderr).splitlines()[-1].removeprefix("raftcache.native.")


@pytest.mark.parametrize(
    ("kind", "compiler", "cause"),
    [
        ("wheel", "false", "the C compiler false failed"),
        ("editable", "no-such-cc", "the C compiler no-such-cc was not found"),
    ],
)
def test_build_failure_names_the_cause_and_the_opt_in(
    checkout: Path, kind: str, compiler: str, cause: str
) -> None:
    result = build(checkout, kind, CC=compiler)
    assert result.returncode != 0
    assert cause in result.stderr and f"{OPT_IN}=1" in result.stderr


def test_pure_python_wheel_needs_no_compiler_and_no_variable(
    checkout: Path, tmp_path: Path
) -> None:
    result = build(checkout, "wheel", CC="false", **PURE)
    assert result.returncode == 0, result.stderr
    (wheel,) = checkout.glob("dist/*-py3-none-any.whl")
    installed = Path(tmp_path, "installed")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(installed)
    (installed / "raftcache/__init__.py").touch(exist_ok=False)  # belongs to the client
    assert load(installed) == "_disabled"
    assert (installed / NATIVE / "_core.pyi").exists()
    assert not (checkout / NATIVE / MARKER).exists()


def test_pure_python_editable_install_removes_a_stale_extension(checkout: Path) -> None:
    (checkout / EXTENSION).write_bytes(b"stale")
    result = build(checkout, "editable", CC="false", **PURE)
    assert result.returncode == 0, result.stderr
    assert not (checkout / EXTENSION).exists()
    assert load(checkout) == "_disabled"


def test_editable_install_exposes_only_the_packages_and_is_not_shadowed(
    checkout: Path, tmp_path: Path
) -> None:
    """The working directory and site-packages both contain a directory named raftcache."""
    checkout = checkout.rename(tmp_path / "raftcache")
    (checkout / "docs").mkdir()
    shutil.copytree(checkout / "raftcache", tmp_path / "installed/raftcache")
    result = build(checkout, "editable", CC="false", **PURE)
    assert result.returncode == 0, result.stderr
    with zipfile.ZipFile(next(checkout.glob("dist/*.whl"))) as archive:
        archive.extractall(tmp_path / "installed")
    code = """if True:
        import importlib.util, site
        site.addsitedir("installed")
        assert importlib.util.find_spec("docs") is None
        print(importlib.util.find_spec("raftcache").origin)"""
    output = subprocess.check_output([sys.executable, "-ES", "-c", code], cwd=tmp_path, text=True)
    assert Path(output.strip()).samefile(checkout / "raftcache/__init__.py")


@pytest.mark.skipif(not ENABLED, reason="needs a C compiler")
def test_editable_build_replaces_a_pure_python_install(checkout: Path) -> None:
    """``module.c`` is emptied so that it compiles quickly."""
    (checkout / NATIVE / MARKER).touch()
    (checkout / NATIVE / "module.c").write_text("")
    result = build(checkout, "editable")
    assert result.returncode == 0, result.stderr
    assert (checkout / EXTENSION).exists() and not (checkout / NATIVE / MARKER).exists()


@pytest.mark.parametrize("content", [None, b"not a shared library"], ids=["missing", "broken"])
def test_unusable_extension_is_an_error_without_the_opt_in(
    checkout: Path, content: bytes | None
) -> None:
    if content is not None:
        (checkout / EXTENSION).write_bytes(content)
    error = load(checkout)
    assert error.startswith("ImportError: cannot load the C extension") and f"{OPT_IN}=1" in error
    assert load(checkout, **PURE) == "_disabled"


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_extension_older_than_its_sources_is_an_error(checkout: Path) -> None:
    shutil.copy(ROOT / EXTENSION, checkout / EXTENSION)
    assert load(checkout) == "_core"
    with next((checkout / NATIVE).rglob("*.h")).open("a") as header:
        header.write("\n")
    assert "the C sources have changed" in load(checkout)


def test_pure_python_simulation_passes_without_loading_the_extension() -> None:
    code = """if True:
        import sys
        from jepsen_like.__main__ import main
        status = main(["sim", "--seed", "1", "--seconds", "2"])
        assert "raftcache.native._core" not in sys.modules
        sys.exit(status)"""
    result = python(ROOT, code, **PURE)
    assert result.returncode == 0, result.stdout + result.stderr
