"""Command classes that report errors, and omit the ``<bool>`` beside a flag in their help."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from raftcache.common.credential_format import CredentialError
from raftcache.common.terminal import echo, printable
from raftcache.tools.errors import CommandError, UsageError


class Command(TyperCommand):
    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except (UsageError, CredentialError) as error:
            raise typer.BadParameter(str(error), ctx) from None
        except CommandError as error:
            for line in str(error).split("\n"):
                echo(f"raftcache {ctx.find_root().invoked_subcommand}: {line}", err=True)
            raise typer.Exit(error.code) from None

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)


class Group(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with _escaped_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with _escaped_errors():
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)


@contextmanager
def _escaped_errors() -> Iterator[None]:
    """Escape the message of an error that Typer prints, because it may quote an argument."""
    try:
        yield
    except typer.TyperException as error:
        error.message = printable(error.message)
        raise


def _hide_flag_types(parameters: Iterable[object]) -> None:
    for parameter in parameters:
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""
