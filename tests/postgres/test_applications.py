"""Runs the examples of the database guide and the README, and a django-tenants project."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from raftcache.testing.cluster import Cluster
from tests.support.django_sites import Project
from tests.support.docs.pages import blocks

pytestmark = pytest.mark.e2e

SETTINGS = """
INSTALLED_APPS = ["shop", "django.contrib.auth", "django.contrib.contenttypes"]
CACHES = {"default": {"BACKEND": "raftcache.django.Cache", "OPTIONS": {"timeout": 30}}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
"""
MODELS = """
from django.db import models

class Product(models.Model):
    category, price = models.TextField(), models.IntegerField()

class Order(models.Model):
    customer = models.IntegerField()
"""
SET_UP = """
import django
from django.core.management import call_command

django.setup()
call_command("migrate", run_syncdb=True)
call_command("check", databases=["default"], fail_level="WARNING")
"""
USE_README = "assert cheapest('tea')[0].price == 8"


def test_documented_examples_run(secure: Cluster, database_url: str, tmp_path: Path) -> None:
    with psycopg.connect(database_url, autocommit=True) as db:
        db.execute("CREATE DATABASE guide")
        database = {x.upper(): getattr(db.info, x) for x in ("host", "port", "user", "password")}
    databases = {"default": database | {"ENGINE": "django.db.backends.postgresql", "NAME": "guide"}}
    settings, *examples = (block.text for block in blocks("docs/develop/database.md", "python"))
    (readme,) = blocks("README.md", "py")
    (tmp_path / "settings.py").write_text(f"DATABASES = {databases}{SETTINGS}{settings}")
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/models.py").write_text(MODELS)
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "RAFTCACHE_URLS": secure.http_url}
    subprocess.run(
        [sys.executable, "-c", "\n".join([SET_UP, *examples, readme.text, USE_README])],
        cwd=tmp_path,
        env=os.environ | secure.environment | variables,
        check=True,
        timeout=300,
    )


def test_django_tenants_are_separate(secure: Cluster, database_url: str, tmp_path: Path) -> None:
    Project("tenants", secure, database_url, tmp_path).run(sys.executable, "check.py")
