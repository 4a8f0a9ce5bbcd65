"""The listed models. Django sends ``post_migrate`` only for applications that have this module."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.cache import DEFAULT_CACHE_ALIAS, caches
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raftcache.django import Cache
from raftcache.postgres import schema
from raftcache.postgres.django.connections import Django
from raftcache.postgres.read import setting_names


def backend() -> Cache:
    alias = getattr(settings, "RAFTCACHE_ALIAS", DEFAULT_CACHE_ALIAS)
    if not isinstance(found := caches[alias], Cache):
        raise ImproperlyConfigured(f"CACHES[{alias!r}] needs the backend raftcache.django.Cache.")
    return found


def session_settings() -> list[str] | None:
    return setting_names(getattr(settings, "RAFTCACHE_SESSION_SETTINGS", None))


def all_models() -> list[Any]:
    return apps.get_models(include_auto_created=True)  # type: ignore[no-any-return]


def listed_models() -> list[Any]:
    """Return ``RAFTCACHE_MODELS`` with their children, parents and many-to-many tables."""
    return _expand(*getattr(settings, "RAFTCACHE_MODELS", ()))


@functools.cache
def _expand(*labels: str) -> list[Any]:
    named: list[Any] = []
    try:
        for x in labels:
            named += [apps.get_model(x)] if "." in x else apps.get_app_config(x).get_models()
    except (LookupError, TypeError, ValueError) as error:
        message = f'RAFTCACHE_MODELS must be a list such as ["shop.Product", "auth"]: {error}'
        raise ImproperlyConfigured(message) from None
    roots, found = tuple(each._meta.concrete_model for each in named), set()
    for model in all_models():
        if issubclass(model, roots):
            found |= {model, *model._meta.get_parent_list()}
            found |= {field.remote_field.through for field in model._meta.many_to_many}
    return [each for each in all_models() if each in found]


def _relations(db: Django, models: list[Any]) -> list[schema.Relation]:
    """Return the models' tables that exist in a database. Views need no trigger."""
    names = [db.connection.ops.quote_name(each._meta.db_table) for each in models]
    return sorted(each for each in schema.resolve(db, names).values() if not each.is_view)


def _missing_tables(db: Django) -> list[str]:
    return [x.name for x in _relations(db, listed_models()) if x.is_supported and not x.has_trigger]


def surplus_tables(db: Django) -> list[str]:
    """Return the unlisted models that have a trigger. Other tenants and programs keep theirs."""
    listed = _relations(db, listed_models())
    return [x.name for x in _relations(db, all_models()) if x.has_trigger and x not in listed]


def install(db: Django) -> None:
    schema.install(db)
    if missing := _missing_tables(db):
        if db.connection.in_atomic_block:
            db.connection.check_constraints()  # a table with deferred checks cannot be altered
        schema.install(db, *missing)


def before_migrate(using: str, plan: object = None, **_: Any) -> None:
    """Django often records a migration only after its DDL has committed."""
    if plan:
        schema.begin_migration(Django(connections[using]))


def after_migrate(using: str, **_: Any) -> None:
    """Add the missing triggers. Remove none, because the previous release may still need them."""
    if (db := Django(connections[using])).vendor != "postgresql":
        return
    if found := schema.installation(db):
        if found.problem or _missing_tables(db):
            install(db)
    elif hasattr(settings, "RAFTCACHE_MODELS"):
        install(db)


def check(databases: Iterable[str] | None = None, **_: Any) -> list[Any]:
    """Report an incomplete set-up. An error about a database would prevent ``migrate``."""
    if not hasattr(settings, "RAFTCACHE_MODELS"):
        hint = "List the models that cached functions read, or use [] for explicit keys only."
        return [checks.Warning("RAFTCACHE_MODELS is not set.", hint, id="raftcache.W001")]
    try:
        listed_models(), session_settings()
    except (ImproperlyConfigured, TypeError) as error:
        return [checks.Error(str(error), id="raftcache.E001")]
    try:
        backend()
    except ImproperlyConfigured as error:
        return [checks.Warning("No queries are cached.", str(error), id="raftcache.W005")]
    return [
        checks.Warning(problem, hint, alias, f"raftcache.{code}")
        for alias in databases or ()
        if connections[alias].vendor == "postgresql"
        for code, problem, hint in _problems(Django(connections[alias]))
    ]


def _problems(db: Django) -> Iterable[tuple[str, str, str]]:
    hint = "Run manage.py raftcache install. migrate also adds missing triggers."
    if not (found := schema.installation(db)):
        yield "W002", "The schema raftcache is missing.", hint
        return
    if missing := ", ".join(_missing_tables(db)):
        yield "W002", f"Listed tables lack a working trigger: {missing}.", hint
    if surplus := ", ".join(surplus_tables(db)):
        yield "W003", f"Unlisted tables still have a trigger: {surplus}.", hint
    if skipped := ", ".join(x.name for x in _relations(db, listed_models()) if not x.is_supported):
        hint = "Results that read them are stored only with explicit keys."
        yield "W004", f"These relations can change without a trigger: {skipped}.", hint
    if found.problem:
        yield "W005", f"No queries are cached, because {found.problem}.", ""
