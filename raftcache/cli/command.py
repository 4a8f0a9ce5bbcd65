"""Command classes that report errors, and omit the ``<bool>`` beside a flag in their help."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from raftcache.common.terminal import echo, printable
from raftcache.tools.errors import CommandError, UsageError


class Command(TyperCommand):
    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except UsageError as error:
            raise typer.BadParameter(printable(str(error)), ctx) from None
        except CommandError as error:
            for line in str(error).splitlines():
                echo(f"raftcache {ctx.find_root().invoked_subcommand}: {line}", err=True)
            raise typer.Exit(error.code) from None

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)


class Group(TyperGroup):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)


def _hide_flag_types(parameters: Iterable[object]) -> None:
    for parameter in parameters:
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""
