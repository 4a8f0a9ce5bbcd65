"""Tests that the generated reference pages match the code."""

from __future__ import annotations

import re

import pytest

from docs.generate.errors import RESP_CODES
from docs.generate.pages import GENERATORS, render_page
from tests.support.docs.pages import read
from tests.support.paths import ROOT


@pytest.mark.parametrize("page", GENERATORS)
def test_generated_page_is_up_to_date(page: str) -> None:
    assert read(page) == render_page(page), "run: make docs"


def test_error_reference_lists_every_resp_code() -> None:
    """RESP errors have no common declaration, so search the source for their texts."""
    paths = (*ROOT.glob("raftcache/compat/redis/**/*.py"), *ROOT.glob("raftcache/cache/**/*.py"))
    source = "".join(path.read_text() for path in paths if path.parent.name != "migrate")
    after_error = re.findall(r'[eE]rror\(\s*f?"([A-Z]{3,}) [a-z{]', source)
    before_sentence = re.findall(r'(?<!")"([A-Z]{3,}) [A-Z][a-z]+ ', source)
    assert {*after_error, *before_sentence} - {"RESP"} <= RESP_CODES.keys()
    assert not [code for code in RESP_CODES if f'"{code} ' not in source]
