"""Settings: each is declared once, and everything else is made from that.

A setting is a field of ``schema.Declaration``. Its flag (``--max-memory``), its environment
variable (``RAFTCACHE_MAX_MEMORY``), its TOML key (``max_memory``), its line in ``--help`` and in
``docs/configuration.md``, and the message that refuses a wrong value all come from that field.

``Settings(...)`` takes only what it is given. ``load`` reads flags, then the environment, then a
TOML file, then defaults, as a process does at its start. All problems are reported together, in one
``SettingsError`` with a line for each; nothing is silently ignored.

- ``schema``: the settings; ``limits``: those that limit requests.
- ``types``: how values are written; ``units``: durations and sizes.
- ``settings``: the rules that several settings must keep together, and what follows from them.
- ``load``: flags, environment and file. ``reference``: the tables in ``--help`` and the docs.
"""

from raftcache.config.load import SettingsError, exposure, load, problems_of
from raftcache.config.settings import Settings
from raftcache.config.types import Member, split_address

__all__ = [
    "Member",
    "Settings",
    "SettingsError",
    "exposure",
    "load",
    "problems_of",
    "split_address",
]
