"""The web dashboard at ``/ui``.

The page polls ``/v1/cluster/overview`` every 2 seconds, and more often during rebalancing, and
``/v1/usage`` and ``/v1/keys`` every 5 seconds. It is assembled from the files in ``ui`` and loads
no other resources; its content security policy blocks all other scripts and styles.
"""

import hashlib
from base64 import b64encode
from pathlib import Path
from typing import Final


def _read_asset(name: str) -> str:
    return Path(__file__).with_name("ui").joinpath(name).read_text("utf-8")


def hash_source(content: bytes) -> str:
    """Return the ``'sha256-...'`` source that allows ``content`` in a Content Security Policy."""
    return f"'sha256-{b64encode(hashlib.sha256(content).digest()).decode()}'"


_STYLE: Final = _read_asset("style.css")
_SCRIPT: Final = _read_asset("script.js")

PAGE: Final = (
    _read_asset("page.html").replace("{style}", _STYLE).replace("{script}", _SCRIPT).encode("utf-8")
)

POLICY: Final = (
    "default-src 'none'; connect-src 'self'; img-src data:;"
    f" style-src {hash_source(_STYLE.encode())}; script-src {hash_source(_SCRIPT.encode())};"
    " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
