"""Files, headings, make targets and packages that the pages name exist."""

from __future__ import annotations

import re
import subprocess
import tomllib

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


def test_architecture_page_lists_the_enforced_layers_in_order() -> None:
    contracts = tomllib.loads(read("pyproject.toml"))["tool"]["importlinter"]["contracts"]
    (layers,) = (each["layers"] for each in contracts if each["name"] == "Layers of raftcache")
    checked = [layer.split(" | ") for layer in layers]
    table = read("docs/architecture.md").partition("| Package |")[2]
    shown = re.findall(r"^\| `raftcache/(\w+)(?:/|\.py)` \|", table, re.MULTILINE)
    assert [sorted(layer) for layer in checked] == [
        sorted(shown.pop(0) for _ in layer) for layer in checked
    ]
    assert not shown


def test_ci_runs_the_make_targets_that_contributing_lists() -> None:
    targets = re.findall(r"^make (\S+)", read(".ci/run"), re.MULTILINE)
    assert f"make {' '.join(targets)}\n" in read("CONTRIBUTING.md")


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
