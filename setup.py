"""Build script for the server distribution and its C extension ``raftcache.native._core``.

A failed build fails the installation. With ``RAFTCACHE_PURE_PYTHON=1``, a marker file is installed
instead of the extension, so that the package does not look for it at run time.
"""

import contextlib
import os
import runpy
import shlex
import shutil
import sys
import sysconfig
import tomllib
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.editable_wheel import editable_wheel
from setuptools.errors import BaseError, CCompilerError

CLIENT = Path("raftcache", "client")
CLIENT_PROJECT = tomllib.loads((CLIENT / "pyproject.toml").read_text("utf-8"))
SERVER_PROJECT = tomllib.loads(Path(__file__).with_name("pyproject.toml").read_text("utf-8"))
VERSION = CLIENT_PROJECT["project"]["version"]
NATIVE = Path("raftcache", "native")
installation = SimpleNamespace(**runpy.run_path(str(NATIVE / "installation.py")))

EXTENSION = Extension(
    "raftcache.native._core",
    [str(NATIVE / "module.c")],
    define_macros=[("SOURCE_CHECKSUM", str(installation.source_checksum()))],
    extra_compile_args=[
        "-O3",
        "-ffp-contract=off",  # FMA contraction would make ARM and x86 round differently
        "-Wall",
        "-Wextra",
        "-Wno-missing-field-initializers",
        "-Wno-unused-parameter",
    ],
)


class BuildExtension(build_ext):
    """``build_ext`` command that reports the likely cause of a failed build."""

    def run(self) -> None:
        self.force = True  # timestamps miss moved headers and changed flags
        super().run()
        if self.inplace:
            (NATIVE / installation.MARKER).unlink(missing_ok=True)

    def build_extension(self, extension: Extension) -> None:
        try:
            super().build_extension(extension)
        except (BaseError, CCompilerError) as error:
            raise CCompilerError(
                f"cannot build the C extension of raftcache: {self.failure_cause()}.\n"
                "The build needs a C compiler and the Python headers"
                " (Debian, Ubuntu: apt-get install gcc libc6-dev python3-dev).\n"
                f"To install without the extension, set {installation.OPT_IN}=1."
                " Pure Python is several times slower and uses 2 to 3 times the memory per entry."
            ) from error

    def failure_cause(self) -> str:
        """Return the most likely cause of a failed build."""
        compiler = self.compiler.compiler_so[0]
        if shutil.which(compiler) is None:
            return f"the C compiler {shlex.quote(compiler)} was not found"
        header = Path(sysconfig.get_path("include"), "Python.h")
        if not header.exists():
            return f"{header} was not found"
        return f"the C compiler {shlex.quote(compiler)} failed (see its output above)"


class BuildServer(build_py):
    """``build_py`` command that leaves out the modules of the client distribution."""

    def find_package_modules(self, package: str, package_dir: str) -> list[tuple[str, str, str]]:
        patterns = CLIENT_PROJECT["tool"]["hatch"]["build"]["hooks"]["custom"]["files"]
        excluded = {path for pattern in patterns for path in Path().glob(pattern)}
        modules = super().find_package_modules(package, package_dir)
        return [(package, name, file) for _, name, file in modules if Path(file) not in excluded]


class BuildPurePython(BuildServer):
    """``build_py`` command that marks the installation as pure Python."""

    def run(self) -> None:
        super().run()
        directory = NATIVE if self.editable_mode else Path(self.build_lib, NATIVE)
        for stale in directory.glob("_core.*.so"):
            stale.unlink()
        (directory / installation.MARKER).write_text(f"Installed with {installation.OPT_IN}=1.\n")


class BuildEditable(editable_wheel):
    """``editable_wheel`` command that puts links to the packages on ``sys.path``.

    No mode of setuptools fits. ``compat`` also exposes ``tests`` and ``docs``, and ``strict``
    misses new files. Its import hook is shadowed by any directory named raftcache, such as the
    checkout or the installed client.
    """

    def _select_strategy(self, *_: object) -> contextlib.AbstractContextManager:
        return PackageLinks()


class PackageLinks(contextlib.nullcontext):
    """An ``EditableStrategy`` of setuptools."""

    def __call__(self, wheel: ZipFile, *_: object) -> None:
        links = Path("build", "editable").absolute()
        shutil.rmtree(links, ignore_errors=True)
        links.mkdir(parents=True)
        for package in "raftcache", "jepsen_like":
            (links / package).symlink_to(f"../../{package}")
        # The links follow PYTHONPATH and precede site-packages, which has a copy of the client.
        position = "sys.path.index(os.path.dirname(os.__file__))"
        line = f"import os, sys; sys.path.insert({position}, {str(links)!a})\n"
        wheel.writestr("__editable__.raftcache.pth", line)


def client_requirement() -> str:
    """Return the same version for a release, and otherwise the client in this checkout."""
    if "sdist" in sys.argv or Path("PKG-INFO").exists() or "CIBUILDWHEEL" in os.environ:
        return f"raftcache-client=={VERSION}"
    return f"raftcache-client @ {CLIENT.absolute().as_uri()}"


is_pure = installation.pure_python_requested()
setup(
    version=VERSION,
    install_requires=[client_requirement(), *SERVER_PROJECT["dependency-groups"]["server"]],
    ext_modules=[] if is_pure else [EXTENSION],
    cmdclass={
        "build_ext": BuildExtension,
        "build_py": BuildPurePython if is_pure else BuildServer,
        "editable_wheel": BuildEditable,
    },
)
