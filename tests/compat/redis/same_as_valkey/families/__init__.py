"""Command families. Each module defines a ``Family`` named ``family``."""

from importlib import import_module
from pkgutil import iter_modules

from tests.compat.redis.same_as_valkey.family import Family

FAMILIES: dict[str, Family] = {
    module.name: import_module(f"{__name__}.{module.name}").family
    for module in iter_modules(__path__)
}
