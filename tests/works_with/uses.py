"""Discovery of the example programs, which are described by their first line."""

import re
from pathlib import Path
from typing import Final

from tests.support.clients.runner import Example

HERE: Final = Path(__file__).parent
CATEGORIES: Final = ("python", "node", "debian", "failover", "jobs")
_DESCRIPTION: Final = re.compile(
    r'(?:<\?php )?(?:"""|// |# )(?P<software>.+?): (?P<what>.+?)\.'
    r'(?: Needs (?P<needs>.+)\.)?(?:""")?'
)


def find_examples() -> list[Example]:
    """Return all example programs in table order."""
    found = []
    for path in (path for category in CATEGORIES for path in sorted((HERE / category).glob("*.*"))):
        description = _DESCRIPTION.fullmatch(path.read_text().partition("\n")[0])
        if description is not None:
            found.append(
                Example(path, description["software"], description["what"], description["needs"])
            )
    return found
