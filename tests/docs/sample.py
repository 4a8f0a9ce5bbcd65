"""Draw a random sample of the project's text for a readability review.

Usage: ``python -m tests.docs.sample SEED``. The same seed and commit give the same sample.
"""

from __future__ import annotations

import argparse
import ast
import random
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.paths import ROOT

SOURCE_DIRECTORIES: Final = ("raftcache", "jepsen_like", "benchmarks")
MAX_CODE_LINES: Final = 15
MIN_MESSAGE_WORDS: Final = 3
MIN_PARAGRAPH_WORDS: Final = 15


def source_files(root: Path, pattern: str) -> list[Path]:
    """Return the source files that match ``pattern``, in a stable order."""
    return sorted(path for name in SOURCE_DIRECTORIES for path in (root / name).rglob(pattern))


def location(root: Path, path: Path, line: int) -> str:
    return f"{path.relative_to(root)}:{line}"


def is_docstring(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)


def docstrings(root: Path) -> Iterator[str]:
    """Yield each docstring with its code, and each top-level comment of the C sources."""
    for path in source_files(root, "*.py"):
        source = path.read_text()
        lines = source.splitlines()
        for node in ast.walk(ast.parse(source)):
            body = node.body if isinstance(getattr(node, "body", None), list) else []
            for documented, statement in zip([node, *body], body, strict=False):
                if is_docstring(statement):
                    first, last = getattr(documented, "lineno", 1), statement.end_lineno
                    if documented is node:
                        last = min(body[-1].end_lineno, last + MAX_CODE_LINES)
                    yield "\n".join([location(root, path, first), *lines[first - 1 : last]])
    for path in source_files(root, "*.[ch]"):
        source = path.read_text()
        for comment in re.finditer(r"^/\*.*?\*/\n[^\n]*", source, re.MULTILINE | re.DOTALL):
            line = source.count("\n", 0, comment.start()) + 1
            yield f"{location(root, path, line)}\n{comment[0]}"


def string_literals(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the string literals and f-strings under ``node``, except docstrings."""
    if isinstance(node, ast.JoinedStr | ast.Constant):
        yield node
    elif not is_docstring(node):
        for child in ast.iter_child_nodes(node):
            yield from string_literals(child)


def messages(root: Path) -> Iterator[str]:
    """Yield each string literal that contains prose: errors, log events, help and output."""
    prose = re.compile(r"[a-z]{2,}" + r"[,:;]? [a-z]+" * (MIN_MESSAGE_WORDS - 1))
    for path in source_files(root, "*.py"):
        for literal in string_literals(ast.parse(path.read_text())):
            if prose.search(text := ast.unparse(literal)):
                yield f"{location(root, path, literal.lineno)}\n{text}"


def paragraphs(root: Path) -> Iterator[str]:
    """Yield each paragraph of the README and the documentation site, without code and tables."""
    for path in [root / "README.md", *sorted((root / "docs").rglob("*.md"))]:
        text = re.sub(r"^( *)```.*?^\1```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
        for paragraph in map(str.strip, text.split("\n\n")):
            if len(paragraph.split()) >= MIN_PARAGRAPH_WORDS and not paragraph.startswith("|"):
                yield f"{path.relative_to(root)}\n{paragraph}"


def wording(item: str) -> str:
    """Return a sampled item without its location and line breaks."""
    return " ".join(item.split()[1:])


def wordings_at(commit: str) -> set[str]:
    """Return the wording of every docstring, message and paragraph in ``commit``."""
    with TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        extractors = docstrings, messages, paragraphs
        return {wording(item) for extract in extractors for item in extract(Path(directory))}


def main() -> None:
    parser = argparse.ArgumentParser(description="Draw a random sample of the project's text.")
    parser.add_argument("seed", type=int)
    parser.add_argument("--since", metavar="COMMIT", help="sample only text that this commit lacks")
    arguments = parser.parse_args()
    rng = random.Random(arguments.seed)
    older = wordings_at(arguments.since) if arguments.since else set()
    for extract, size in (docstrings, 100), (messages, 50), (paragraphs, 20):
        population = [item for item in extract(ROOT) if wording(item) not in older]
        sample = rng.sample(population, min(size, len(population)))
        print(f"## {len(sample)} of {len(population):,} {extract.__name__}\n")
        for number, item in enumerate(sample, 1):
            print(f"[{extract.__name__[0].upper()}{number}] {item.strip()}\n")


if __name__ == "__main__":
    main()
