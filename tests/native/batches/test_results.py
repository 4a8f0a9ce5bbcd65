"""Tests that C and Python encode outcomes with the same numbers."""

import re

import pytest

from raftcache.cache.ops import Cause, Status
from tests.support.paths import ROOT

C_NAMES = {"OVERFLOWS": Status.OVERFLOW, "MAX_STATUS": max(Status)}


@pytest.mark.parametrize("enum", [Status, Cause])
def test_c_constants_equal_python_members(enum: type[Status | Cause]) -> None:
    source = (ROOT / "raftcache/native/batches/results.h").read_text()
    (body,) = re.findall(rf"``ops.{enum.__name__}``. \*/\n[a-z ]+{{(.*?)}}", source, re.DOTALL)
    for constant in body.strip(", \n").split(","):
        name, value = constant.strip().split(" = ")
        assert int(value) == (enum.__members__ | C_NAMES)[name], name
