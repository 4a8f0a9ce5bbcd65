"""Find the example programs and parse their first lines."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from tests.support.clients.runner import Use

HERE: Final = Path(__file__).parent
ROOMS: Final = ("python", "node", "debian", "failover", "jobs")
_ABOUT: Final = re.compile(
    r'(?:<\?php )?(?:"""|// |# )(?P<software>.+?): (?P<what>.+?)\.'
    r'(?: Needs (?P<needs>.+)\.)?(?:""")?'
)


def uses() -> list[Use]:
    """All of them, in the order of the table."""
    found = []
    for path in (path for room in ROOMS for path in sorted((HERE / room).glob("*.*"))):
        about = _ABOUT.fullmatch(path.read_text().partition("\n")[0])
        if about is not None:
            found.append(Use(path, about["software"], about["what"], about["needs"]))
    return found
