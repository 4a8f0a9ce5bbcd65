"""The command-line reference, from the Typer application."""

from collections.abc import Iterator
from typing import Any, Final

import typer

from docs.generate.markdown import (
    Row,
    codes,
    join,
    paragraphs,
    prose,
    shared_rows,
    table,
    table_without,
)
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
_SHARED: Final = """
## Shared options

Each command names the options of this table that it accepts.
"""
_SERVE: Final = """
`--config FILE` or `RAFTCACHE_CONFIG` specifies the TOML file.
[Configuration](configuration.md) lists all settings.
"""
_EXIT_STATUS: Final = "\n\nExit status: "
_HEADER: Final = ("Parameter", "Description")


def render() -> str:
    commands = dict(_commands(typer.main.get_command(build(None)), "raftcache"))
    summaries = (
        (f"[`{name.partition(' ')[2]}`](#{name.replace(' ', '-')})", _summary(command))
        for name, command in commands.items()
    )
    connection = [
        each for each in commands["raftcache status"].params if _is_connection_option(each)
    ]
    shared = shared_rows(row for command in commands.values() for row in _options(command))
    page = [
        _INTRODUCTION,
        table(("Command", "Description"), summaries),
        _CONNECTION,
        table(_HEADER, map(_parameter, connection)),
        _SHARED,
        table(_HEADER, shared),
    ]
    first_commands: dict[str, str] = {}  # by the description of their exit status
    for name, command in commands.items():
        if name == "raftcache export":
            label = "Options of [`import`](#raftcache-import)"
            page.append(_command(name, command, _options(commands["raftcache import"]), label))
        else:
            page.append(_command(name, command, shared, "[Shared options](#shared-options)"))
        page.append(_connection_options(command, connection))
        if exit_status := command.help.partition(_EXIT_STATUS)[2]:
            first = first_commands.setdefault(exit_status, name)
            if first == name:
                page += paragraphs(f"Exit status: {exit_status}")
            else:
                page.append(f"Exit status: as for [`{first}`](#{first.replace(' ', '-')}).")
    return join(*page)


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


def _options(command: Any) -> list[Row]:
    """Return the rows of a command's options, apart from the connection options."""
    return [
        _parameter(each)
        for each in command.params
        if not each.hidden
        and each.param_type_name != "argument"
        and not _is_connection_option(each)
    ]


def _connection_options(command: Any, connection: list[Any]) -> str:
    accepted = {each.opts[0] for each in command.params if _is_connection_option(each)}
    if not accepted:
        return ""
    missing = codes(each.opts[0] for each in connection if each.opts[0] not in accepted)
    exception = f", except {missing}" if missing else ""
    return f"Accepts the [connection options](#connection-options){exception}."


def _command(name: str, command: Any, shared: list[Row], label: str) -> str:
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    usage = " ".join([name, *map(_argument_name, arguments)])
    text = command.help.partition(_EXIT_STATUS)[0]
    rows = [*map(_parameter, arguments), *_options(command)]
    return join(
        f"## `{name}`",
        f"`{usage}`" if arguments else "",
        *map(_help_paragraph, text.split("\n\n")),
        _SERVE if name == "raftcache serve" else "",
        table_without(shared, label, _HEADER, rows),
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
    return name, text
