"""Documentation of the settings, for ``--help`` and the configuration reference."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from raftcache.config.settings import ENV_PREFIX, Settings
from raftcache.config.tuning import Tuning
from raftcache.config.types import ValueSyntax, choices_of, format_value, syntax_of

SECTIONS: Final = (
    "Cluster",
    "Storage",
    "Cache",
    "Raft",
    "Network",
    "Security",
    "TLS",
    "Limits",
    "Logging",
)


class SettingDoc(NamedTuple):
    name: str
    section: str
    description: str
    metavar: str
    default: str | None
    """The default in configuration syntax; None if the setting is required."""
    flag: str | None
    env: str
    switch: bool
    """Whether the flag takes no value."""


def rows() -> Iterator[SettingDoc]:
    """Yield all settings by section, in declaration order."""
    declared: list[tuple[str, FieldInfo, Any]] = [
        (name, field, field.json_schema_extra)
        for name, field in Settings.model_fields.items()
        if name not in Tuning.model_fields
    ]
    for name, _, extra in declared:
        if not extra or extra["section"] not in SECTIONS:
            raise ValueError(
                f"the setting {name} has no known section. Declare it with setting() and one of"
                " SECTIONS in raftcache/config/reference.py."
            )
    for name, field, extra in sorted(declared, key=lambda each: SECTIONS.index(each[2]["section"])):
        kind = syntax_of(field)
        redis = extra["redis"]
        yield SettingDoc(
            name=name,
            section=extra["section"],
            description=f"{field.description} Redis alias in the configuration file: {redis}."
            if redis
            else field.description or "",
            metavar=kind.metavar if kind else "|".join(choices_of(field)) or "TEXT",
            default=extra["shown_default"] or _default(kind, field.get_default()),
            flag="--" + name.replace("_", "-") if extra["flag"] else None,
            env=ENV_PREFIX + name.upper(),
            switch=field.annotation is bool,
        )


def _default(kind: ValueSyntax | None, value: object) -> str | None:
    if value is PydanticUndefined:
        return None
    if isinstance(value, bool):
        return str(value).lower()
    return "none" if value is None else format_value(kind, value)
