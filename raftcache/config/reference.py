"""The settings as rows of a table, for ``--help`` and ``docs/configuration.md``.

``python -m raftcache.config.reference`` rewrites the tables in ``docs/configuration.md``.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from raftcache.config.settings import ENV_PREFIX, Settings
from raftcache.config.types import Kind, choices_of, kind_of, show

SECTIONS: Final = ("Cluster", "Storage", "Cache", "Raft", "Network", "TLS", "Limits", "Logging")
_BEGIN: Final = "<!-- settings: made from raftcache/config/schema.py -->\n"
_END: Final = "<!-- end of settings -->\n"


class Row(NamedTuple):
    """A setting as it is shown to users."""

    name: str
    section: str
    description: str
    metavar: str
    default: str | None
    """The default as a user would write it; ``None`` when the setting is required."""
    flag: str | None
    env: str
    switch: bool
    """Whether the flag takes no value."""


def rows() -> Iterator[Row]:
    """All settings by section, in the order of their declaration."""
    declared: list[tuple[str, FieldInfo, Any]] = [
        (name, field, field.json_schema_extra) for name, field in Settings.model_fields.items()
    ]
    for name, field, extra in sorted(declared, key=lambda each: SECTIONS.index(each[2]["section"])):
        kind = kind_of(field)
        redis = extra["redis"]
        yield Row(
            name=name,
            section=extra["section"],
            description=f"{field.description} The file may call it {redis}, as Redis does."
            if redis
            else field.description or "",
            metavar=kind.metavar if kind else "|".join(choices_of(field)) or "TEXT",
            default=extra["shown_default"] or _default(kind, field.get_default()),
            flag="--" + name.replace("_", "-") if extra["flag"] else None,
            env=ENV_PREFIX + name.upper(),
            switch=field.annotation is bool,
        )


def _default(kind: Kind | None, value: object) -> str | None:
    if value is PydanticUndefined:
        return None
    if isinstance(value, bool):
        return str(value).lower()
    return "none" if value is None else show(kind, value)


def settings_table() -> str:
    """The tables of ``docs/configuration.md``, one for each section."""
    lines: list[str] = []
    section = ""
    for row in rows():
        if row.section != section:
            section = row.section
            lines += [
                "",
                f"## {section}",
                "",
                "| setting | value | default | meaning |",
                "|---|---|---|---|",
            ]
        value = row.metavar.replace("|", " \\| ") or "true \\| false"
        lines.append(
            f"| `{row.name}` | {value} | {row.default or '**required**'} | {row.description} |"
        )
    return "\n".join(lines) + "\n\n"


def main() -> None:
    """Rewrite the tables in ``docs/configuration.md``."""
    page = Path(__file__).parents[2] / "docs" / "configuration.md"
    head, _, rest = page.read_text().partition(_BEGIN)
    tail = rest.partition(_END)[2]
    page.write_text(head + _BEGIN + settings_table() + _END + tail)


if __name__ == "__main__":
    main()
