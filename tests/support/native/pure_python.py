"""``cache.command_batch`` in plain Python, beside the one in C."""

from __future__ import annotations

import importlib.util
from types import ModuleType
from unittest.mock import patch

from raftcache.cache import command_batch
from raftcache.native import _disabled


def in_python() -> ModuleType:
    """Load a second copy of the module, as it is in pure Python."""
    spec = importlib.util.spec_from_file_location("command_batch_in_python", command_batch.__file__)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    with patch.multiple("raftcache.native", ENABLED=False, core=_disabled):
        spec.loader.exec_module(module)
    return module
