"""Print the size of the package in the working directory, and fail above a ceiling in size.toml.

Prose is docstrings and comment-only lines. Blank lines are not counted. Compat is
``raftcache/compat/`` and ``raftcache/native/compat/``, and the core is the rest of ``raftcache/``.
"""

import re
import sys
import tomllib
from collections import Counter
from pathlib import Path

from raftcache.config.reference import rows

CEILINGS = Path(".ci/size.toml")

# Comments and string literals. Regular expressions suffice because the sources are formatted.
PYTHON = re.compile(
    r'''#.*|"""[^"\\]*(?:(?:\\[\s\S]|"(?!""))[^"\\]*)*"""|'{3}[\s\S]*?'{3}'''
    r"""|"[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\\\n]*(?:\\.[^'\\\n]*)*'"""
)
C = re.compile(r"""//.*|/\*[\s\S]*?\*/|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'""")
LUA = re.compile(r"--\[\[[\s\S]*?\]\]|--.*")
TOKENS = {".py": PYTHON, ".pyi": PYTHON, ".c": C, ".h": C, ".js": C, ".lua": LUA}


def without_prose(text: str, tokens: re.Pattern[str]) -> str:
    def replace(match: re.Match[str]) -> str:
        token = match[0]
        if token[0] in "#/-":
            return "\n" * token.count("\n")
        if not token.startswith(('"""', "'''")):
            return token
        start = text.rfind("\n", 0, match.start()) + 1
        is_argument = text[max(start - 2, 0) : start].startswith(("(", "[", ","))
        return token if is_argument or text[start : match.start()].strip() else ""

    return tokens.sub(replace, text)


def count_lines(text: str) -> int:
    return sum(1 for line in text.splitlines() if line.strip())


def measure() -> Counter[str]:
    sizes = Counter(settings=len([*rows()]))
    for path in Path("raftcache").rglob("*"):
        if path.suffix in TOKENS:
            text = path.read_text("utf-8")
            part = "compat" if "compat" in path.parts else "core"
            code = count_lines(without_prose(text, TOKENS[path.suffix]))
            sizes[f"{part} code lines"] += code
            sizes[f"{part} prose lines"] += count_lines(text) - code
    return sizes


def main() -> None:
    sizes, ceilings = measure(), tomllib.loads(CEILINGS.read_text("utf-8"))
    for name, ceiling in ceilings.items():
        print(f"{name:20}{sizes[name]:7,} (ceiling {ceiling:,})")
    if exceeded := [name for name, size in sizes.items() if size > ceilings[name]]:
        sys.exit(
            f"Above the ceiling: {', '.join(exceeded)}. Reduce the size, or raise the ceiling in"
            f" {CEILINGS} and give the reason in the commit message."
        )


if __name__ == "__main__":
    main()
