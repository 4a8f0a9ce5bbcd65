"""Declares the C extension. Everything else is in pyproject.toml."""

import os
import runpy
from tempfile import TemporaryDirectory

from setuptools import Extension, setup

source_checksum = runpy.run_path("raftcache/native/checksum.py")["source_checksum"]

EXTENSION = Extension(
    "raftcache.native._core",
    ["raftcache/native/module.c"],
    # The client installs without a compiler.
    optional=os.environ.get("RAFTCACHE_REQUIRE_EXTENSION") != "1",
    define_macros=[("SOURCE_CHECKSUM", str(source_checksum()))],
    extra_compile_args=[
        "-O3",
        "-g1",  # line numbers only, which compiles faster
        "-ffp-contract=off",  # FMA contraction would make ARM and x86 round differently
        "-Wall",
        "-Wextra",
        "-Wno-missing-field-initializers",
        "-Wno-unused-parameter",
    ],
)

# Build outside the checkout, which may be read-only. In build/, setuptools would also find an
# earlier extension, and package it if compilation fails.
with TemporaryDirectory() as directory:
    setup(
        ext_modules=[EXTENSION],
        options={"build": {"build_base": directory}, "egg_info": {"egg_base": directory}},
    )
