"""Options and error handling that several commands share."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable
from typing import Annotated, Any, Final, get_type_hints

import typer

from raftcache.tools.errors import UsageError
from raftcache.tools.http_client import DEFAULT_URL, NODE_SETTINGS

Urls = Annotated[
    list[str] | None,
    typer.Option(
        "--url",
        "-u",
        metavar="URL",
        help="Base URL of a node (http://, https:// or unix:/PATH); repeat it to name others to try"
        f" when that one fails. Default: RAFTCACHE_URLS (comma-separated), or {DEFAULT_URL}.",
        show_default=False,
    ),
]

_OPTIONS: Final = {
    "config": ("CONFIG", "Find the cluster, its password and its CA in the settings of a node."),
    "cacert": ("TLS_CA_FILE", "Trust these CAs, and not those of the system."),
    "cert": ("TLS_CERT_FILE", "Show this certificate to nodes that ask for one."),
    "key": ("TLS_KEY_FILE", "The private key of --cert."),
    "crl": ("TLS_CRL_FILE", "Refuse nodes whose certificates are on this revocation list."),
    "user": ("USER", "The user to log in as; its password is in RAFTCACHE_PASSWORD."),
}
"""The flags of ``reads_settings``, each with the end of its variable's name, and its help."""


def reads_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that say how to reach a cluster: ``--config``, the file of a
    node's settings, and those for TLS and the user."""

    @functools.wraps(command)
    def configured(**given: Any) -> None:
        for flag, (variable, _) in _OPTIONS.items():
            if (value := given.pop(f"{flag}_option", None)) is not None:
                os.environ[f"RAFTCACHE_{variable}"] = value
        command(**given)

    kinds = get_type_hints(command, include_extras=True)
    parameters = [*inspect.signature(command).parameters.values()]
    for flag, (variable, text) in _OPTIONS.items():
        option = typer.Option(
            f"--{flag}",
            metavar="NAME" if flag == "user" else "FILE",
            envvar=f"RAFTCACHE_{variable}",
            help=text,
            show_default=f"{NODE_SETTINGS}, if there is one" if flag == "config" else False,
            rich_help_panel="Reaching the cluster",
        )
        name = f"{flag}_option"  # commands have a ``key`` of their own
        kinds[name] = Annotated[str | None, option]
        parameters.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None))
    configured.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [each.replace(annotation=kinds[each.name]) for each in parameters]
    )
    configured.__annotations__ = kinds
    return configured


def reports_usage_errors(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command so that a ``UsageError`` prints its message and exits with status 2."""

    @functools.wraps(command)
    def reporting(**arguments: Any) -> None:
        try:
            command(**arguments)
        except UsageError as error:
            raise typer.BadParameter(str(error)) from None

    return reporting
