"""Detection of an installation that has only the client."""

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


def server_problem() -> str | None:
    """Return why the server cannot run and how to reinstall it, or None if it can run."""
    if missing := next((name for name in SERVER_MODULES if find_spec(name) is None), None):
        return (
            f"only the client is installed ({missing} is missing).\n"
            "raftcache is not on PyPI. To add the server, run this command in a checkout:\n"
            "    RAFTCACHE_REQUIRE_EXTENSION=1 pip install --no-cache-dir '.[server]'"
        )
    try:
        import raftcache.native  # noqa: F401
    except ImportError as error:
        return str(error)
    return None
