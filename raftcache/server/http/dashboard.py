"""The page at ``/ui``, which asks ``/v1/cluster/overview`` every two seconds, and more often while
groups move. Its parts are in the folder ``ui``; it loads nothing else, and a browser runs no other
script and no other style."""

from __future__ import annotations

import hashlib
from base64 import b64encode
from pathlib import Path
from typing import Final


def _part(name: str) -> str:
    return Path(__file__).with_name("ui").joinpath(name).read_text("utf-8")


def _digest(text: str) -> str:
    """What a content security policy allows ``text`` by."""
    return f"'sha256-{b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


_STYLE: Final = _part("style.css")
_SCRIPT: Final = _part("script.js")

PAGE: Final = (
    _part("page.html").replace("{style}", _STYLE).replace("{script}", _SCRIPT).encode("utf-8")
)
"""The page, whole."""

POLICY: Final = (
    f"default-src 'none'; connect-src 'self'; img-src data:; style-src {_digest(_STYLE)};"
    f" script-src {_digest(_SCRIPT)}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""Its content security policy."""
