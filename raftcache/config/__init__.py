"""Node configuration.

Each setting is declared once, as a field of ``schema.SettingsSchema``. Its flag (``--max-memory``),
environment variable (``RAFTCACHE_MAX_MEMORY``), TOML key (``max_memory``), documentation and
validation message are all generated from that field.

``Settings(...)`` uses only its arguments. ``load`` reads flags, the environment, a TOML file and
the defaults, in order of precedence. All problems are reported in a single ``SettingsError``, one
per line; nothing is silently ignored.

- ``schema``: the settings. ``limits``: the settings that limit requests.
- ``tuning``: internal parameters, which ``Settings`` inherits but users do not configure.
- ``types``: value types and their syntax.
- ``settings``: validation across settings, and derived values.
- ``memory``: the division of ``max_memory``.
- ``load``: reads flags, environment and file.
- ``reference``: describes the settings for ``--help``.
"""

from raftcache.config.load import SettingsError, load, permission_warning, validation_errors
from raftcache.config.settings import Settings
from raftcache.config.types import Member, split_address

__all__ = [
    "Member",
    "Settings",
    "SettingsError",
    "load",
    "permission_warning",
    "split_address",
    "validation_errors",
]
