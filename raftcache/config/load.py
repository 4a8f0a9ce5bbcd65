"""Loading of settings from flags, environment and file, with readable validation errors."""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, cast

from pydantic import BaseModel, ValidationError
from pydantic_settings import EnvSettingsSource

from raftcache.common.config_file import read_config
from raftcache.config.settings import Settings
from raftcache.config.tuning import Tuning
from raftcache.config.types import (
    DURATION,
    MEMBERS,
    ExplainedError,
    Member,
    ValueSyntax,
    choices_of,
    format_value,
    syntax_of,
)

_INTERNAL: Final = "an internal parameter, not a setting; remove it from the configuration"
_TYPICAL_IDLE_TIMEOUT_S: Final = 300
SECRET_SETTINGS: Final[Mapping[str, str]] = {
    "secret": "a string of at least 16 characters",
    "password": "a non-empty string",
}
"""Settings whose values are never displayed, each with a description of its valid values."""


REDIS_NAMES: Final[Mapping[str, str]] = {
    extra["redis"]: name
    for name, field in Settings.model_fields.items()
    if (extra := cast(dict[str, str], field.json_schema_extra)) and extra["redis"]
}
"""Redis-style aliases that the TOML file accepts, mapped to setting names."""


class SettingsError(Exception):
    """Invalid settings. ``problems`` holds one message per problem."""

    def __init__(self, problems: Sequence[str], missing: Sequence[str] = ()) -> None:
        super().__init__("\n".join(problems))
        self.problems = tuple(problems)
        self.missing = tuple(missing)
        """The required settings that have no value."""


@contextmanager
def blame(setting: str, action: str) -> Iterator[None]:
    """Reword an ``OSError`` of ``action`` so that it names the setting to change."""
    try:
        yield
    except OSError as error:
        cause = os.strerror(error.errno) if error.errno and error.errno > 0 else error
        raise OSError(f"{setting}: cannot {action}: {cause}") from None


def load(
    flags: Mapping[str, Any],
    config: Path | None = None,
    tuning: Sequence[str] = (),
    defaults: Mapping[str, Any] | None = None,
) -> Settings:
    """Load the settings from flags, the environment, a TOML file and the defaults, in order of
    precedence.

    Args:
        flags: The value of each setting's flag, or None if the flag was not given.
        config: Path of the TOML file, if any.
        tuning: Overrides of ``Tuning`` fields, as ``name=value``.
        defaults: Defaults that depend on the machine, also of ``Tuning`` fields.

    Raises:
        SettingsError: The file cannot be read, or the settings are invalid.
    """
    values = {} if config is None else _read_file(config)
    values |= EnvSettingsSource(Settings)()
    values |= {name: value for name, value in flags.items() if value is not None}
    overrides = values.pop("tuning", {})
    if not isinstance(overrides, dict):
        raise SettingsError(["tuning: expected a table"])
    for each in tuning:
        name, _, value = each.partition("=")
        overrides[name] = value
    internal = Tuning.model_fields
    problems = [f"{name}: {_INTERNAL}" for name in values if name in internal]
    problems += (f"tuning: unknown parameter {x!r}" for x in overrides if x not in internal)
    values = {name: value for name, value in values.items() if name not in internal}
    problems += _unit_problems(values)
    values |= {name: value for name, value in overrides.items() if name in internal}
    missing = []
    try:
        settings = Settings(**{**(defaults or {}), **values})
    except ValidationError as error:
        problems += _problems(error)
        paths = (each["loc"] for each in error.errors() if each["type"] == "missing")
        missing = [".".join(map(str, path)) for path in paths]
    if problems:
        raise SettingsError(problems, missing)
    return settings


def _read_file(config: Path) -> dict[str, Any]:
    """Return the settings in the TOML file, with paths resolved against its directory.

    If a setting appears under both its name and its Redis alias, the alias is rejected as unknown.
    """
    try:
        values = read_config(config)
    except OSError as error:
        raise SettingsError([f"config: {config}: {error.strerror}"]) from None
    except ValueError as error:
        raise SettingsError([f"config: {config} is not valid TOML: {error}"]) from None
    canonical = {name: REDIS_NAMES.get(name, name) for name in values}
    for name, value in values.items():
        is_path = canonical[name].endswith(("_file", "data_dir", "audit_log"))
        if is_path and value and isinstance(value, str):
            values[name] = str(config.parent / value)
    return {name if canonical[name] in values else canonical[name]: values[name] for name in values}


def _unit_problems(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each duration without a unit that is evidently in milliseconds.

    That is an integer of at least 100 times the default. For a default of a second or more, it must
    also be a multiple of 500, so that 3600 and 86400 remain an hour and a day.
    """
    for name, field in Settings.model_fields.items():
        text = str(values.get(name))
        if syntax_of(field) is not DURATION or not text.isdecimal():
            continue
        typical_s = field.default or _TYPICAL_IDLE_TIMEOUT_S
        if float(text) >= 100 * typical_s and (typical_s < 1 or float(text) % 500 == 0):
            yield (
                f"{name}: {text} would be in seconds, but looks like milliseconds; add the unit, as"
                f' in "{text}ms"'
            )


def validation_errors(values: Mapping[str, Any]) -> list[str]:
    """Return one message for each validation error in ``values``."""
    try:
        Settings(**values)
    except ValidationError as error:
        return _problems(error)
    return []


def permission_warning(config: Path) -> str | None:
    """Return a warning if other local users can read secrets in ``config``.

    A file owned by root may be group-readable, as PostgreSQL allows for key files.
    """
    status = config.stat()
    mode, others = (0o640, 0o004) if status.st_uid == 0 else (0o600, 0o044)
    secrets = sorted(SECRET_SETTINGS.keys() & read_config(config).keys())
    if not secrets or not status.st_mode & others:
        return None
    return (
        f"other users of this machine can read the {' and the '.join(secrets)} in {config}; to"
        f" fix this, run: chmod {mode:o} {shlex.quote(str(config))}"
    )


def _problems(error: ValidationError) -> list[str]:
    """Return one message for each error that pydantic reported."""
    details = error.errors()
    inner = {detail["loc"][:1] for detail in details if len(detail["loc"]) > 1}
    lines: list[str] = []
    for detail in details:
        if not detail["loc"]:
            lines.extend(str(detail["ctx"]["error"]).split("\n"))
        elif isinstance(cause := detail.get("ctx", {}).get("error"), ExplainedError):
            lines.append(f"{_problem(detail['loc'], detail['type'], detail['input'])}; {cause}")
        elif detail["loc"] not in inner and detail["type"] != "default_factory_not_called":
            lines.append(_problem(detail["loc"], detail["type"], detail["input"]))
    return lines


def _problem(path: tuple[int | str, ...], code: str, value: object) -> str:
    name = ".".join(str(part + 1) if isinstance(part, int) else part for part in path)
    if code == "extra_forbidden" and name in REDIS_NAMES:
        return f"{name}: alias of {REDIS_NAMES[name]}, which is also set"
    if code == "extra_forbidden" and len(path) > 1 and path[-1] in Settings.model_fields:
        if path[-1] in Tuning.model_fields:
            return f"{path[-1]}: {_INTERNAL}"
        return f"{path[-1]}: not a key of a member; move it above the first [[members]] table"
    if code == "extra_forbidden":
        return f"{name}: unknown setting"
    if code == "missing":
        return f"{name}: required; expected {describe_expected(path)}"
    # The settings that follow a misplaced ``[table]`` line become its value.
    may_have_password = "@" in str(value).partition("://")[2] or _has_table(value)
    shown = "(hidden)" if str(path[0]) in SECRET_SETTINGS or may_have_password else repr(value)
    return f"{name}: invalid value {shown}; expected {describe_expected(path)}"


def _has_table(value: object) -> bool:
    return any(isinstance(each, dict) for each in (value if isinstance(value, list) else [value]))


def describe_expected(path: Sequence[int | str]) -> str:
    """Describe the valid values at ``path``: ``(name,)`` or ``("members", index, field)``."""
    model: type[BaseModel] = Member if len(path) > 1 else Settings
    field = model.model_fields.get(str(path[-1]))
    if field is None or path == ("members",):
        return MEMBERS.expected
    if str(path[0]) in SECRET_SETTINGS:
        return SECRET_SETTINGS[str(path[0])]
    if choices := choices_of(field):
        return "one of " + ", ".join(choices)
    kind = syntax_of(field)
    return (kind.expected if kind else "a string") + _bounds(kind, field.metadata)


def _bounds(kind: ValueSyntax | None, metadata: Sequence[Any]) -> str:
    """Describe the bounds of a value, for example ", at least 1mb and at most 1gb"."""
    phrases = {"ge": "at least", "gt": "greater than", "le": "at most", "lt": "less than"}
    found = [
        "greater than zero"
        if (name, bound) == ("gt", 0)
        else f"{phrase} {format_value(kind, bound)}"
        for each in metadata
        for name, phrase in phrases.items()
        if (bound := getattr(each, name, None)) is not None
    ]
    return ", " + " and ".join(found) if found else ""
