"""Read the settings from flags, environment and file, or say in a few lines what is wrong."""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, cast

from pydantic import BaseModel, ValidationError
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, TomlConfigSettingsSource

from raftcache.config.settings import Settings
from raftcache.config.types import MEMBERS, Kind, Member, choices_of, kind_of, show

_NEVER_SHOWN: Final[Mapping[str, str]] = {
    "secret": "text of at least 16 characters",
    "password": "text of at least one character",
}
"""Settings whose values are never shown, and what a message says that they should be."""


_REDIS_NAMES: Final[Mapping[str, str]] = {
    extra["redis"]: name
    for name, field in Settings.model_fields.items()
    if (extra := cast(dict[str, str], field.json_schema_extra))["redis"]
}
"""Names that the file may have instead of our own."""


class _File(TomlConfigSettingsSource):
    """The TOML file. A setting that has both its names is refused as an unknown one. Paths of
    other files count from its directory."""

    def __call__(self) -> dict[str, Any]:
        given = super().__call__()
        directory = Path(str(self.toml_file_path)).parent
        for name, value in given.items():
            if (
                name.endswith(("_file", "-file", "audit_log", "audit-log"))
                and value
                and isinstance(value, str)
            ):
                given[name] = str(directory / value)
        own = {name: _REDIS_NAMES.get(name, name) for name in given}
        return {name if own[name] in given else own[name]: given[name] for name in given}


class SettingsError(Exception):
    """Settings that cannot be used. ``problems`` has a readable line for each."""

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = tuple(problems)


def load(flags: Mapping[str, Any], config: Path | None = None) -> Settings:
    """Read the settings of this process from ``flags``, the environment, the TOML file ``config``
    and the defaults, in this order. ``flags`` maps every setting to its value, or to ``None`` when
    the flag was not given. Raises ``SettingsError``."""

    class Everywhere(Settings):
        @classmethod
        def settings_customise_sources(
            cls,
            settings_cls: type[BaseSettings],
            init_settings: PydanticBaseSettingsSource,
            env_settings: PydanticBaseSettingsSource,
            dotenv_settings: PydanticBaseSettingsSource,
            file_secret_settings: PydanticBaseSettingsSource,
        ) -> tuple[PydanticBaseSettingsSource, ...]:
            sources = (init_settings, env_settings)
            if config is None:
                return sources
            return *sources, _File(settings_cls, toml_file=config)

    given = {name: value for name, value in flags.items() if value is not None}
    try:
        if config is not None:
            config.open("rb").close()
        return Everywhere(**given)
    except ValidationError as error:
        raise SettingsError(_problems(error)) from None
    except OSError as error:
        raise SettingsError([f"config: {config}: {error.strerror}"]) from None
    except ValueError as error:
        raise SettingsError([f"config: {config} is not TOML: {error}"]) from None


def problems_of(given: Mapping[str, Any]) -> list[str]:
    """A line for each reason why a node would refuse these settings."""
    try:
        Settings(**given)
    except ValidationError as error:
        return _problems(error)
    return []


def exposure(config: Path) -> str | None:
    """A warning when other users of this machine can read the secrets in the settings file
    ``config``, with the command that prevents it. A file of root's may be readable by its group, as
    Postgres allows for keys."""
    status = config.stat()
    mode, others = (0o640, 0o004) if status.st_uid == 0 else (0o600, 0o044)
    secrets = sorted(_NEVER_SHOWN.keys() & tomllib.loads(config.read_text()).keys())
    if not secrets or not status.st_mode & others:
        return None
    return (
        f"other users of this machine can read the {' and the '.join(secrets)} in {config}:"
        f" chmod {mode:o} {shlex.quote(str(config))}"
    )


def _problems(error: ValidationError) -> list[str]:
    """A line for each problem that pydantic found."""
    details = error.errors()
    inner = {detail["loc"][:1] for detail in details if len(detail["loc"]) > 1}
    lines: list[str] = []
    for detail in details:
        if not detail["loc"]:
            lines.extend(str(detail["ctx"]["error"]).split("\n"))
        elif detail["loc"] not in inner and detail["type"] != "default_factory_not_called":
            lines.append(_problem(detail["loc"], detail["type"], detail["input"]))
    return lines


def _problem(path: tuple[int | str, ...], code: str, value: object) -> str:
    name = ".".join(str(part + 1) if isinstance(part, int) else part for part in path)
    if code == "extra_forbidden" and name in _REDIS_NAMES:
        return f"{name}: this is {_REDIS_NAMES[name]}, which is given, too"
    if code == "extra_forbidden":
        return f"{name}: there is no setting of this name"
    if code == "missing":
        return f"{name}: not given; it should be {should_be(path)}"
    has_password = "@" in str(value).partition("://")[2]
    shown = "value hidden" if str(path[0]) in _NEVER_SHOWN or has_password else repr(value)
    return f"{name}: {shown}; it should be {should_be(path)}"


def should_be(path: Sequence[int | str]) -> str:
    """A description of the values that are allowed. ``path`` is the name of a setting, or
    ("members", index, field)."""
    model: type[BaseModel] = Member if len(path) > 1 else Settings
    field = model.model_fields.get(str(path[-1]))
    if field is None or path == ("members",):
        return MEMBERS.should_be
    if str(path[0]) in _NEVER_SHOWN:
        return _NEVER_SHOWN[str(path[0])]
    if choices := choices_of(field):
        return "one of " + ", ".join(choices)
    kind = kind_of(field)
    return (kind.should_be if kind else "text") + _bounds(kind, field.metadata)


def _bounds(kind: Kind | None, metadata: Sequence[Any]) -> str:
    """The bounds of a value in words, such as ", at least 1mb and at most 1gb"."""
    words = {"ge": "at least", "gt": "more than", "le": "at most", "lt": "less than"}
    found = [
        f"{word} {show(kind, getattr(each, name))}"
        for each in metadata
        for name, word in words.items()
        if getattr(each, name, None) is not None
    ]
    return ", " + " and ".join(found) if found else ""
