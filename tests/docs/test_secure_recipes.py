"""The recipes for Redis clients work against a cluster with TLS and the documented user."""

import os
import re
import shutil
import subprocess

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients import packages
from tests.support.docs.commands import PYTHON, run_python, with_cluster_ports
from tests.support.docs.pages import blocks, read
from tests.support.docs.recipes import DJANGO, FAILOVER_PAGE, RECIPE_CHECKS, cache_module, recipe

FACTORY = "DJANGO_REDIS_CONNECTION_FACTORY"
PLAIN_PROBE = "redis.Redis(port=6379)"
WITH_CACHE_MODULE = [heading for heading in RECIPE_CHECKS if cache_module() in recipe(heading)]
JAVASCRIPT = """
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
%s
cache.on("error", () => {});
%s
await cache.set("key", "value");
assert.equal(await cache.get("key"), "value");
process.exit();
"""
RUBY = """
require "active_support"
require "active_support/cache/redis_cache_store"
%s
cache = ActiveSupport::Cache::RedisCacheStore.new(**options)
cache.write("key", "value")
raise "not stored" unless cache.read("key") == "value"
"""
PHP = """<?php
require 'Predis/Autoloader.php';
Predis\\Autoloader::register();
%s
foreach (range(1, 20) as $number) {
    $cache->set("key$number", 'value');
    $cache->get("key$number") === 'value' or exit(1);
}
"""


def example(language, containing=""):
    (text,) = (block.text for block in blocks(FAILOVER_PAGE, language) if containing in block.text)
    return text


@pytest.fixture(scope="module")
def secure_cluster():
    spec = ClusterSpec(port=0, memory=True, tls=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTCACHE_PASSWORD", "administrator")
        with LocalCluster(spec) as cluster:
            cluster.wait_until_ready()
            yield cluster


@pytest.fixture
def cluster(secure_cluster, tmp_path, monkeypatch):
    """Return the empty cluster with the user ``app``, in a directory with ``ca.crt``."""
    monkeypatch.chdir(tmp_path)
    shutil.copy(secure_cluster.certs.ca, "ca.crt")
    (rules,) = re.findall(r'app\.password\) (~.*)"', read("docs/operate/systemd.md"))
    url = f"rediss://:administrator@{secure_cluster.resp[0]}"
    with redis.Redis.from_url(url, ssl_ca_certs="ca.crt") as admin:
        admin.execute_command("ACL", "SETUSER", "app", "on", ">PASSWORD", *rules.split())
        admin.flushall()
    return secure_cluster


def run(cluster, command, path, text):
    path.write_text(with_cluster_ports(cluster, text))
    result = subprocess.run([*command, path], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stdout + result.stderr


def run_securely(cluster, text):
    text, count = re.subn(r"security = \{\}.*", example("py", "security"), text)
    assert count == 1
    run_python(cluster, text.replace(PLAIN_PROBE, "redis.Redis(port=6379, **security)"))


@pytest.mark.integration
@pytest.mark.parametrize("heading", WITH_CACHE_MODULE)
def test_redis_py_recipe_works_with_tls(heading, cluster):
    package, checks = RECIPE_CHECKS[heading]
    pytest.importorskip(package)
    run_securely(cluster, recipe(heading) + checks)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("package", "imported", "marker", "start"),
    [
        ("ioredis", "Redis", "new Redis", ""),
        ("redis", "{ createSentinel }", "createSentinel", "await cache.connect();"),
    ],
)
def test_node_recipe_works_with_tls(package, imported, marker, start, cluster):
    node, directory = packages.node(package)
    text = f'import {imported} from "{package}";\n{example("js", marker)}'
    run(cluster, [node], directory / f"secure_{os.getpid()}.mjs", JAVASCRIPT % (text, start))


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("language", "program", "requirements"),
    [("ruby", RUBY, "ruby-activesupport ruby-redis"), ("php", PHP, "php-cli php-nrk-predis")],
    ids=["rails", "predis"],
)
def test_debian_recipe_works_with_tls(language, program, requirements, cluster, tmp_path):
    packages.debian(requirements.split())
    run(cluster, [language], tmp_path / "program", program % example(language))


@pytest.mark.e2e
def test_django_redis_recipe_works_with_tls(cluster, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(packages.directory("django-redis", "django-redis")))
    engine = 'SESSION_ENGINE = "django.contrib.sessions.backends.cache"\n'
    checks = DJANGO.replace("CACHES=CACHES,", f"CACHES=CACHES, {FACTORY}={FACTORY},")
    run_securely(cluster, recipe("django-redis") + engine + checks)


@pytest.mark.e2e
def test_celery_recipe_works_with_tls(cluster, tmp_path, monkeypatch):
    libraries = packages.directory("celery", "celery[redis]==5.7.0")
    text = recipe("Celery") + example("py", "broker_url")
    (tmp_path / "tasks.py").write_text(with_cluster_ports(cluster, text))
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{libraries}")
    with subprocess.Popen([PYTHON, "-m", "celery", "-A", "tasks", "worker", "-c1"]) as worker:
        try:
            script = "from tasks import *\nassert result_of(add.delay(2, 3), 60) == 5"
            run_python(cluster, script, timeout_s=90)
        finally:
            worker.terminate()
