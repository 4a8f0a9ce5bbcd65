"""Declares the C extension. Everything else is in pyproject.toml."""

import os
import runpy
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from tempfile import TemporaryDirectory

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

source_checksum = runpy.run_path("raftcache/native/checksum.py")["source_checksum"]

EXTENSION = Extension(
    "raftcache.native._core",
    sorted(glob("raftcache/native/**/*.c", recursive=True)),
    # The client installs without a compiler.
    optional=os.environ.get("RAFTCACHE_REQUIRE_EXTENSION") != "1",
    # CFLAGS replaces Python's own flags, so NDEBUG cannot be left to them.
    define_macros=[("NDEBUG", None), ("SOURCE_CHECKSUM", str(source_checksum()))],
    extra_compile_args=[
        "-O3",
        "-g1",  # line numbers only, which compiles faster
        "-ffp-contract=off",  # FMA contraction would make ARM and x86 round differently
        "-fvisibility=hidden",  # calls between files are direct, and no library can replace them
        "-Wall",
        "-Wextra",
        "-Wmissing-prototypes",
        "-Wnested-externs",
        "-Wno-missing-field-initializers",
        "-Wno-unused-parameter",
    ],
)


class ParallelBuild(build_ext):
    """Compiles the files in parallel. ``--parallel`` applies only to separate extensions."""

    def build_extensions(self):
        compile_serially = self.compiler.compile

        def compile_in_parallel(sources, **options):
            with ThreadPoolExecutor(os.process_cpu_count()) as pool:
                results = pool.map(lambda source: compile_serially([source], **options), sources)
                return [path for objects in results for path in objects]

        self.compiler.compile = compile_in_parallel
        super().build_extensions()


# Build outside the checkout, which may be read-only. In build/, setuptools would also find an
# earlier extension, and package it if compilation fails.
with TemporaryDirectory() as directory:
    setup(
        ext_modules=[EXTENSION],
        cmdclass={"build_ext": ParallelBuild},
        options={"build": {"build_base": directory}, "egg_info": {"egg_base": directory}},
    )
