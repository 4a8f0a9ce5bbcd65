"""Tests that the files, headings, make targets and modules named in the documentation exist."""

import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

from jepsen_like.waivers import WAIVERS
from tests.support.docs.pages import read
from tests.support.paths import ROOT

PAGES = tuple(
    str(path.relative_to(ROOT))
    for pattern in (
        "*.md",
        *(f"{x}/**/*.md" for x in ("benchmarks", "docker", "docs", "jepsen_like")),
    )
    for path in sorted(ROOT.glob(pattern))
)
TOP_LEVEL_DIRS = "benchmarks|docker|docs|examples|jepsen_like|raftcache|tests"


def anchor(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")


def without_code(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```$", "", text, flags=re.MULTILINE | re.DOTALL)


@cache
def anchors(path: Path) -> set[str]:
    """Return the anchors of a page: those of its headings, and explicit ones."""
    text = without_code(path.read_text())
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {*map(anchor, headings), *re.findall(r'<a id="(.*?)"', text)}


def test_waivers_cite_existing_sections_for_users() -> None:
    for name, link in WAIVERS.items():
        page, section = link.split("#")
        assert section in anchors(ROOT / "docs" / page), name
        assert not page.startswith("development/"), name


@pytest.mark.parametrize("page", PAGES)
def test_links_resolve(page: str) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", without_code(read(page))):
        if re.match(r"https?:|\.\./\.\./security/", link):
            continue
        path, _, fragment = link.partition("#")
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists(), link
        if page.startswith("docs/"):
            assert target.resolve().is_relative_to(ROOT / "docs"), f"{link} is outside the site"
        if fragment:
            assert fragment in anchors(target.resolve()), link


def test_every_image_is_used() -> None:
    text = "".join(map(read, (*PAGES, "mkdocs.yml")))
    images = (ROOT / "docs" / "images").iterdir()
    assert not [path.name for path in images if f"images/{path.name}" not in text]


@pytest.mark.parametrize("page", PAGES)
def test_mentioned_paths_exist(page: str) -> None:
    """Covers paths that start with a top-level directory, and code-formatted relative paths."""
    text = read(page)
    paths = set(re.findall(rf"(?<![\w./-])(?:{TOP_LEVEL_DIRS})/[\w./-]*\w/?", text))
    paths |= set(re.findall(r"`([\w-]+/[\w./-]+\.(?:json|md|py|toml|yaml|yml))`", text))
    missing = [
        path
        for path in paths
        if not (ROOT / path).exists() and not (ROOT / page).parent.joinpath(path).exists()
    ]
    assert not missing


def test_code_excerpts_match_their_sources() -> None:
    """The first line of each excerpt is a comment with the path of its source file."""
    excerpts = re.findall(
        r"^ *```py\n *# (\S+)\n(.*?)^ *```$", read("docs/development/contributing.md"), re.M | re.S
    )
    assert excerpts
    for path, text in excerpts:
        source_lines = {line.strip() for line in read(path).splitlines()}
        assert {line.strip() for line in text.splitlines()} <= source_lines, path


def test_code_layout_page_lists_the_enforced_layers_in_order() -> None:
    contracts = tomllib.loads(read("pyproject.toml"))["tool"]["importlinter"]["contracts"]
    (layers,) = (each["layers"] for each in contracts if each["name"] == "Layers of raftcache")
    enforced = [layer.split(" | ") for layer in layers]
    table = read("docs/development/code-layout.md").partition("| Package |")[2]
    documented = re.findall(r"^\| `raftcache/(\w+)(?:/|\.py)` \|", table, re.MULTILINE)
    assert [sorted(layer) for layer in enforced] == [
        sorted(documented.pop(0) for _ in layer) for layer in enforced
    ]
    assert not documented


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "docs/development/contributing.md"])
def test_ci_runs_make_targets_listed_in_contributing(page: str) -> None:
    targets = re.findall(r"^make ([\w-]+)", read(".ci/run"), re.MULTILINE)
    assert f"make {' '.join(targets)}\n" in read(page)


@pytest.mark.parametrize(
    "package",
    sorted(
        str(path.parent.relative_to(ROOT))
        for path in ROOT.glob("raftcache/**/__init__.py")
        if len([*path.parent.glob("*.py"), *path.parent.glob("*.c")]) > 2
    ),
)
def test_package_docstring_lists_every_module(package: str) -> None:
    text = read(f"{package}/__init__.py")
    names = [*(ROOT / package).glob("*.py"), *(ROOT / package).glob("*.c")]
    assert not [
        path.name
        for path in names
        if not path.name.startswith("__")
        and f"``{path.stem}``" not in text
        and f"``{path.name}``" not in text
    ]
    for name in re.findall(r"^(?:- )?``([a-z_]+)``:", text, re.MULTILINE):
        assert (ROOT / package / name).exists() or (ROOT / package / f"{name}.py").exists(), name
