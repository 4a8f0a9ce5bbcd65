"""Detection of an installation that cannot run the server, and advice to repair it."""

import shlex
import sys
from importlib.util import find_spec
from typing import Final

SERVER_MODULES: Final = (
    "aiohttp",
    "cryptography",
    "greenlet",
    "hiredis",
    "lupa",
    "mmh3",
    "msgspec",
    "multidict",
    "prometheus_client",
    "pydantic",
    "pydantic_core",
    "pydantic_settings",
    "pysyncobj",
    "rich",
    "structlog",
    "typer",
    "uvloop",
    "yarl",
)
"""The modules that the extra ``server`` installs on every platform."""


def reinstall_advice(*, editable: bool = False) -> str:
    """Return instructions to install the server into this interpreter's environment."""
    python = shlex.quote(sys.executable)
    pip = f"{python} -m pip install" if find_spec("pip") else f"uv pip install --python {python}"
    # A cached wheel may lack the extension.
    options = "--editable" if editable else "--no-cache-dir --force-reinstall"
    return (
        "raftcache is not on PyPI. To install the server, run this command in a checkout:\n"
        f"    RAFTCACHE_REQUIRE_EXTENSION=1 {pip} {options} '.[server]'\n"
        "It needs a C compiler (Debian, Ubuntu: gcc libc6-dev) and the Python headers."
    )


def server_problem() -> str | None:
    """Return why the server cannot run and how to reinstall it, or None if it can run."""
    if missing := next((name for name in SERVER_MODULES if find_spec(name) is None), None):
        return f"only the client is installed ({missing} is missing).\n{reinstall_advice()}"
    try:
        import raftcache.native  # noqa: F401, PLC0415
    except ImportError as error:
        return str(error)
    return None
