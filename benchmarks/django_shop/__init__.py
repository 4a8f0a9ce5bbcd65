"""The Django application that ``database.py`` measures, and the entry points of its processes."""

from __future__ import annotations

from typing import Any

import django
from django.conf import settings


def start(options: dict[str, Any]) -> None:
    settings.configure(**options)
    django.setup()


def call(function: str, *arguments: Any) -> Any:
    from . import workloads

    return getattr(workloads, function)(*arguments)
