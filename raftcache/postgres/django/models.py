"""The listed models. Django sends ``post_migrate`` only for applications that have this module."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raftcache.postgres.django.connections import Django, backend, protocol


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


def listed_tables(connection: Any) -> set[str]:
    """Return the SQL names of the listed tables that exist in a database. Views need no trigger."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT oid::regclass::text FROM unnest(%s::text[]) name"
            " JOIN pg_class ON oid = to_regclass(name) WHERE relkind <> 'v'",
            [[connection.ops.quote_name(each._meta.db_table) for each in listed_models()]],
        )
        return {name for (name,) in cursor}


def after_migrate(using: str, **_: Any) -> None:
    """Add the missing triggers. Remove none, because the previous release may still need them."""
    connection = connections[using]
    if connection.vendor == "postgresql" and hasattr(settings, "RAFTCACHE_MODELS"):
        found, tables = protocol().installation(Django(connection)), listed_tables(connection)
        if not found or tables - found.tables.keys():
            protocol().install(Django(connection), *sorted(tables))


def check(databases: Iterable[str] | None = None, **_: Any) -> list[Any]:
    """Report an incomplete set-up. An error about a database would prevent ``migrate``."""
    if not hasattr(settings, "RAFTCACHE_MODELS"):
        hint = "List the models that cached functions read, or use [] for explicit keys only."
        return [checks.Warning("RAFTCACHE_MODELS is not set.", hint, id="raftcache.W001")]
    try:
        backend()
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="raftcache.E001")]
    return [
        checks.Warning(problem, hint, alias, f"raftcache.{code}")
        for alias in databases or ()
        if connections[alias].vendor == "postgresql"
        for code, problem, hint in _problems(connections[alias])
    ]


def _problems(connection: Any) -> Iterable[tuple[str, str, str]]:
    found, tables = protocol().installation(Django(connection)), listed_tables(connection)
    installed = {*found.tables} if found else set()
    install = "Run manage.py raftcache install. migrate also adds missing triggers."
    if missing := ", ".join(sorted(tables - installed)):
        yield "W002", f"Listed tables lack a working trigger: {missing}.", install
    elif not found:
        yield "W002", "The schema raftcache is missing.", install
    if surplus := ", ".join(sorted(installed - tables)):
        yield "W003", f"Unlisted tables still have a trigger: {surplus}.", install
    if found and found.suspended:
        yield "W004", "Caching is suspended.", "Run manage.py raftcache resume."
    if found and (hint := protocol()._cluster_problem(found)):
        yield "W005", "Writes to listed tables fail.", hint
