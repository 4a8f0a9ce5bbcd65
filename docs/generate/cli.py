"""The command-line reference, from the Typer application."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import typer

from docs.generate.markdown import codes, join, paragraphs, prose, table
from docs.generate.missing import require
from raftcache.cli import build

_INTRODUCTION: Final = """
# Command line

The `raftcache` command runs nodes, administers clusters, and reads and writes keys.
`raftcache COMMAND --help` prints the help of a command, and `raftcache --version` prints the
version. In a source checkout, the command is `.venv/bin/raftcache`.

Every command exits with status 0 on success and 2 on a usage error. See
[Exit statuses](errors.md#exit-statuses) for an overview of the others.
"""
_CONNECTION: Final = """
## Connection options

Commands that connect to a cluster accept these options. The password has no option, because
command lines are visible to all local users. Set it in `RAFTCACHE_PASSWORD`.
"""
_SERVE: Final = """
`--config FILE` or `RAFTCACHE_CONFIG` specifies the TOML file.
[Configuration](configuration.md) lists the flags of all settings.
"""
_HEADER: Final = ("Option", "Description")


def render() -> str:
    commands = dict(_commands(typer.main.get_command(build(None)), "raftcache"))
    summaries = (
        (f"[`{name.partition(' ')[2]}`](#{name.replace(' ', '-')})", _summary(command))
        for name, command in commands.items()
    )
    shared = filter(_is_connection_option, commands["raftcache status"].params)
    return join(
        _INTRODUCTION,
        table(("Command", "Description"), summaries),
        _CONNECTION,
        table(_HEADER, map(_parameter, shared)),
        *(_command(name, command) for name, command in commands.items()),
    )


def _commands(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the full name and the definition of each command, including subcommands."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from _commands(command, f"{prefix} {name}")
        else:
            require(
                command.help,
                f"the command {prefix} {name} has no description",
                "Add a docstring to its function",
            )
            yield f"{prefix} {name}", command


def _summary(command: Any) -> str:
    return prose(command.help.partition("\n\n")[0]).partition(". ")[0].rstrip(".") + "."


def _is_connection_option(parameter: Any) -> bool:
    return "--url" in parameter.opts or parameter.rich_help_panel == "Connection options"


def _command(name: str, command: Any) -> str:
    visible = [each for each in command.params if not each.hidden]
    arguments = [each for each in visible if each.param_type_name == "argument"]
    shared = [each for each in visible if _is_connection_option(each)]
    options = [each for each in visible if each not in arguments and each not in shared]
    usage = " ".join([name, "[OPTIONS]", *map(_argument_name, arguments)])
    text, _, exit_status = command.help.partition("\n\nExit status: ")
    return join(
        f"## `{name}`",
        f"```text\n{usage}\n```",
        *map(_help_paragraph, text.split("\n\n")),
        _SERVE if name == "raftcache serve" else "",
        table(("Argument", "Description"), map(_parameter, arguments)),
        table(_HEADER, map(_parameter, options)),
        f"[Connection options](#connection-options): {codes(x.opts[0] for x in shared)}."
        if shared
        else "",
        *paragraphs(exit_status and f"Exit status: {exit_status}"),
    )


def _help_paragraph(text: str) -> str:
    label, _, rest = text.partition(": ")
    if label == "Example":
        return f"Example: `{rest}`"
    if label == "Warning":
        (body,) = paragraphs(rest[0].upper() + rest[1:])
        return "!!! warning\n    " + body.replace("\n", "\n    ")
    return join(*paragraphs(text))


def _argument_name(argument: Any) -> str:
    name: str = argument.metavar or argument.name.upper()
    return name if argument.required or name.startswith("[") else f"[{name}]"


def _parameter(parameter: Any) -> tuple[str, str]:
    """Return the table row of an argument or option."""
    require(
        parameter.help,
        f"the parameter {parameter.opts[0]} has no description",
        "Declare it with help=",
    )
    text = prose(parameter.help)
    metavar = parameter.metavar or "N"
    if metavar.islower():
        text += f" One of {codes(metavar.split('|'))}."
        metavar = parameter.name.upper()
    if parameter.param_type_name == "argument":
        return codes(metavar.strip("[].").split("|"), " or "), text
    name = codes(
        parameter.opts if parameter.is_flag else (f"{x} {metavar}" for x in parameter.opts)
    )
    if parameter.required:
        text += " Required."
    elif isinstance(parameter.show_default, str):
        text += f" Default: {prose(parameter.show_default)}."
    elif parameter.show_default and parameter.default not in (None, "") and not parameter.is_flag:
        text += f" Default: `{str(parameter.default).removesuffix('.0')}`."
    if parameter.envvar:
        text += f" Environment variable: `{parameter.envvar}`."
    return name.replace("`, `", "`<br>`"), text
