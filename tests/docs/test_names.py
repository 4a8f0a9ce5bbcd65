"""Files, headings, targets of make and rooms of the code that the pages name exist."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.support.docs.pages import read
from tests.support.paths import ROOT

PAGES = tuple(
    sorted(
        line
        for line in subprocess.run(
            ["git", "ls-files", "*.md"], cwd=ROOT, capture_output=True, text=True, check=False
        ).stdout.splitlines()
        if not line.startswith("tests/")
    )
) or ("README.md",)
TOP = "benchmarks|docker|docs|jepsen_like|raftcache|tests"


def anchor(heading: str) -> str:
    """The anchor that GitHub makes of a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")


def without_code(text: str) -> str:
    return re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", PAGES)
def test_every_link_leads_somewhere(page: str) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", without_code(read(page))):
        if re.match(r"https?:|\.\./\.\./security/", link):
            continue
        path, _, part = link.partition("#")
        there = (ROOT / page).parent / path if path else ROOT / page
        assert there.exists(), link
        if part:
            headings = re.findall(r"^#+ (.*)$", without_code(there.read_text()), re.MULTILINE)
            assert part in map(anchor, headings), link


@pytest.mark.parametrize("page", PAGES)
def test_every_path_exists(page: str) -> None:
    """Paths that begin with a directory of the repository, and quoted ones beside the page."""
    text = read(page)
    paths = set(re.findall(rf"(?<![\w./-])(?:{TOP})/[\w./-]*\w/?", text))
    paths |= set(re.findall(r"`([\w-]+/[\w./-]+\.(?:json|md|py|toml|yaml|yml))`", text))
    missing = [
        path
        for path in paths
        if not (ROOT / path).exists() and not (ROOT / page).parent.joinpath(path).exists()
    ]
    assert not missing


def test_excerpts_are_what_their_files_say() -> None:
    """The first line names the file."""
    excerpts = re.findall(
        r"^ *```py\n *# (\S+)\n(.*?)^ *```$", read("CONTRIBUTING.md"), re.M | re.S
    )
    assert excerpts
    for path, text in excerpts:
        there = {line.strip() for line in read(path).splitlines()}
        assert {line.strip() for line in text.splitlines()} <= there, path


def test_the_rooms_are_those_that_imports_are_checked_with() -> None:
    """The rooms are in the same order: an import goes down."""
    contracts = tomllib.loads(read("pyproject.toml"))["tool"]["importlinter"]["contracts"]
    (rooms,) = (each["layers"] for each in contracts if each["name"] == "Rooms of raftcache")
    checked = [room.split(" | ") for room in rooms]
    table = read("docs/architecture.md").partition("| room |")[2]
    shown = re.findall(r"^\| `(raftcache/\w+)(?:/|\.py)` \|", table, re.MULTILINE)
    names = [path.replace("/", ".") for path in shown]
    assert [sorted(level) for level in checked] == [
        sorted(names.pop(0) for _ in level) for level in checked
    ]
    assert not names


def test_what_a_change_has_to_pass_is_what_is_checked() -> None:
    assert "make lint test" in read("CONTRIBUTING.md")
    assert "make lint test" in Path(ROOT, ".ci", "run").read_text()


@pytest.mark.parametrize(
    "package",
    sorted(
        str(path.parent.relative_to(ROOT))
        for path in ROOT.glob("raftcache/**/__init__.py")
        if len([*path.parent.glob("*.py"), *path.parent.glob("*.h")]) > 2
    ),
)
def test_a_package_says_what_each_of_its_modules_is_for(package: str) -> None:
    text = read(f"{package}/__init__.py")
    names = [*(ROOT / package).glob("*.py"), *(ROOT / package).glob("*.h")]
    assert not [
        path.name
        for path in names
        if not path.name.startswith("__")
        and f"``{path.stem}``" not in text
        and f"``{path.name}``" not in text
    ]
    for name in re.findall(r"^(?:- )?``([a-z_]+)``:", text, re.MULTILINE):
        assert (ROOT / package / name).exists() or (ROOT / package / f"{name}.py").exists(), name
