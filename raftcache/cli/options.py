"""Options shared by several commands."""

import functools
import inspect
import os
from collections.abc import Callable
from typing import Annotated, Any, get_type_hints

import typer

from raftcache.tools.http_client import CONNECTION_OPTIONS, DEFAULT_URL, NODE_CONFIG_PATH

UrlsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--url",
        "-u",
        metavar="URL",
        help="Base URL of a node (http://, https:// or unix:/PATH). Repeat it or use commas to"
        f" add fallback nodes. Defaults to RAFTCACHE_URLS, then to {DEFAULT_URL}.",
        show_default=False,
    ),
]


def with_connection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the connection options (``--config``, ``--user`` and the TLS flags) to ``command``."""

    @functools.wraps(command)
    def wrapper(**arguments: Any) -> None:
        for flag, (variable, _) in CONNECTION_OPTIONS.items():
            if (value := arguments.pop(f"{flag}_option", None)) is not None:
                os.environ[f"RAFTCACHE_{variable}"] = value
        command(**arguments)

    annotations_by_name = get_type_hints(command, include_extras=True)
    parameters = [*inspect.signature(command).parameters.values()]
    for flag, (variable, text) in CONNECTION_OPTIONS.items():
        option = typer.Option(
            f"--{flag}",
            metavar="NAME" if flag == "user" else "FILE",
            envvar=f"RAFTCACHE_{variable}",
            help=text,
            show_default=f"{NODE_CONFIG_PATH}, or the first in a subdirectory"
            if flag == "config"
            else False,
            rich_help_panel="Connection options",
        )
        name = f"{flag}_option"  # avoid a clash with the commands' ``key`` argument
        annotations_by_name[name] = Annotated[str | None, option]
        parameters.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None))
    wrapper.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [each.replace(annotation=annotations_by_name[each.name]) for each in parameters]
    )
    wrapper.__annotations__ = annotations_by_name
    return wrapper
