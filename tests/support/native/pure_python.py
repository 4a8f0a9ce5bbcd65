"""``cache.command_batch`` in plain Python, beside the one in C."""

from __future__ import annotations

import importlib.util
from types import ModuleType

import raftcache.native
from raftcache.cache import command_batch


def in_python() -> ModuleType:
    """The module as it is where there was no C compiler."""
    spec = importlib.util.spec_from_file_location("command_batch_in_python", command_batch.__file__)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    core, raftcache.native.core = raftcache.native.core, None
    try:
        spec.loader.exec_module(module)
    finally:
        raftcache.native.core = core
    return module
