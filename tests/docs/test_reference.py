"""Tests that the generated reference pages match the code."""

import pkgutil
import re
import runpy
from pathlib import Path

import pytest

from docs.generate.errors import RESP_CODES
from docs.generate.pages import GENERATORS, render_page
from raftcache.config import reference
from raftcache.config.tuning import Tuning
from tests.support.docs.pages import read
from tests.support.paths import ROOT


@pytest.mark.parametrize("page", GENERATORS)
def test_generated_page_is_up_to_date(page: str) -> None:
    assert read(page) == render_page(page), "run: make docs"


@pytest.mark.parametrize(
    ("module", "table", "key", "subject"),
    [
        ("metrics", "_SECTIONS", "Watches", "raftcache_watch"),
        ("limits", "_TUNING", "max_wait", "max_wait"),
        ("errors", "_PROBLEMS", "overflow", "overflow"),
        ("redis_commands", "_GROUPS", "geo", "geoadd"),
        ("http_api", "_SECTIONS", "batch", "POST /v1/batch"),
        ("python_client", "SECTIONS", "Locks", "Lock"),
    ],
)
def test_missing_entry_is_reported_with_its_remedy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, module: str, table: str, key: str, subject: str
) -> None:
    generator = pkgutil.resolve_name(f"docs.generate.{module}")
    entries = {name: each for name, each in getattr(generator, table).items() if name != key}
    monkeypatch.setattr(generator, table, entries)
    monkeypatch.setattr("docs.generate.pages.GENERATORS", {tmp_path / "page.md": generator.render})
    with pytest.raises(SystemExit, match=f"{subject}.* {table} in docs/generate/{module}.py"):
        runpy.run_module("docs.generate")


def test_operator_guides_name_no_internal_parameter() -> None:
    """A node rejects them in its configuration."""
    text = "".join(page.read_text() for page in (ROOT / "docs/operate").glob("*.md"))
    assert not {*re.findall(r"`(\w+)", text)} & {*Tuning.model_fields}


def test_setting_without_section_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference, "SECTIONS", [x for x in reference.SECTIONS if x != "TLS"])
    with pytest.raises(ValueError, match=r"setting tls_\w+ has no known section. Declare it"):
        render_page("docs/reference/configuration.md")


def test_error_reference_lists_every_resp_code() -> None:
    """RESP errors have no common declaration, so search the source for their texts."""
    paths = (*ROOT.glob("raftcache/compat/redis/**/*.py"), *ROOT.glob("raftcache/cache/**/*.py"))
    source = "".join(path.read_text() for path in paths if path.parent.name != "migrate")
    after_error = re.findall(r'[eE]rror\(\s*f?"([A-Z]{3,}) [a-z{]', source)
    before_sentence = re.findall(r'(?<!")"([A-Z]{3,}) [A-Z][a-z]+ ', source)
    assert {*after_error, *before_sentence} - {"RESP"} <= RESP_CODES.keys()
    assert not [code for code in RESP_CODES if f'"{code} ' not in source]
