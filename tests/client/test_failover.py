"""Tests that a node failure is invisible to users of the client and of the Django backend."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcache import Changed, Client, Resync
from raftcache.testing.cluster import Cluster
from tests.support.docs.pages import blocks
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

DJANGO_SETUP = """
import asyncio, json, sys, threading, time
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings

CACHES["default"]["LOCATION"] = json.loads(sys.argv[1])
CACHES["default"]["OPTIONS"]["timeout"] = 60
settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES=CACHES,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="x",
    SESSION_ENGINE=SESSION_ENGINE,
)
django.setup()
from django.core.cache import cache, caches
"""
DJANGO_API = """
for value in (1, -2**63, 2**70, True, 1.5, "7", b"7", None, {"a": [1]}):
    cache.set("v", value)
    assert (cache.get("v", "missing"), type(cache.get("v"))) == (value, type(value))
assert (cache.add("n", 1), cache.add("n", 5), cache.incr("n"), cache.decr("n", 4)) == (1, 0, 2, -2)
assert cache.incr("n", 0.5) == -1.5 and cache.incr_version("n") == 2 and "n" not in cache
try:
    cache.incr("n")
    sys.exit("incremented a missing key")
except ValueError:
    pass
assert cache.set_many({"a": 1, "b": [2]}, timeout=None) == []
assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": [2]}
assert cache.client.entry("django::1:a").ttl is None
assert cache.touch("a", 60) and not cache.touch("c") and cache.client.entry("django::1:a").ttl <= 60
cache.set("a", 2, timeout=0)
assert not cache.has_key("a") and cache.get_or_set("a", lambda: 3) == 3
assert cache.delete("a") and not cache.delete("a")
assert asyncio.run(cache.aget_or_set("async", 1)) == 1 and asyncio.run(cache.aincr("async")) == 2
assert ThreadPoolExecutor().submit(lambda: caches["default"].client).result() is cache.client
cache.set("near:flag", "on")
while cache.client._keys.near.get(b"django::1:near:flag") is None:
    assert cache.get("near:flag") == "on"
cache.client.set("not django", "kept")
cache.clear()
assert cache.get_many(["b", "near:flag"]) == {} and cache.client.get("not django") == b"kept"
"""
DJANGO_OUTAGE = """
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page
from raftcache.django import Cache


async def whoami(request):
    return HttpResponse(await request.session.asetdefault("user", request.GET.get("user")))


urlpatterns = [
    path("public", cache_page(60)(lambda request: HttpResponse())),
    path("blocking", lambda request: HttpResponse(request.session.get("user"))),
    path("async", whoami),
]
browser, working = Client(raise_request_exception=False), caches["default"]
browser.get("/async", {"user": "ann"})
caches["default"] = Cache(sys.argv[2], {"OPTIONS": {"ignore_failed_fills": True}})
assert [browser.get(x).status_code for x in ("/public", "/blocking", "/async")] == [200, 500, 500]
caches["default"] = working
assert browser.get("/blocking").text == "ann"
browser.cookies["sessionid"] = "x" * 40_000
assert browser.get("/blocking").text == "None"
"""
DJANGO_USERS = """
from django.http import HttpResponse
from django.test import Client
from django.urls import path


def page(request):
    if "user" in request.GET:
        request.session["user"] = request.GET["user"]
    request.session["pages"] = request.session.get("pages", 0) + 1
    return HttpResponse(f"{request.session.get('user')} {request.session['pages']}")


def browse(user):
    browser, pages, remaining = Client(), 1, 5
    browser.get("/", {"user": user})
    signed_in.wait(60)
    while remaining:
        pages, remaining = pages + 1, remaining - killed.is_set()
        assert browser.get("/").content.decode() == f"{user} {pages}"


urlpatterns = [path("", page)]
signed_in, killed = threading.Barrier(31), threading.Event()
with ThreadPoolExecutor(30) as pool:
    users = [pool.submit(browse, number) for number in range(30)]
    try:
        signed_in.wait(60)
        input("busy\\n")
    finally:
        killed.set()
for user in users:
    user.result()
"""


def django_command(cluster: Cluster, code: str) -> list[str]:
    """Return a command that runs ``code`` with the settings from the documentation."""
    pytest.importorskip("django")
    examples = blocks("docs/develop/frameworks.md", "python")
    (settings,) = (block.text for block in examples if block.heading == "Django")
    urls = json.dumps([node.http_url for node in cluster.nodes])
    return [sys.executable, "-c", settings + DJANGO_SETUP + code, urls]


def test_django_backend_implements_cache_api(shared: Cluster) -> None:
    subprocess.run(django_command(shared, DJANGO_API), check=True, timeout=WAIT_TIMEOUT_S)


def test_django_outage_signs_nobody_out(shared: Cluster, dead_url: str) -> None:
    command = [*django_command(shared, DJANGO_OUTAGE), dead_url]
    subprocess.run(command, check=True, timeout=WAIT_TIMEOUT_S)


def test_django_users_stay_signed_in_when_their_node_is_killed(shared: Cluster) -> None:
    command = django_command(shared, DJANGO_USERS)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "busy\n"
        shared.kill(1)
        process.communicate("\n")
    assert process.returncode == 0


@pytest.mark.parametrize("fault", ["kill", "pause", "partition"])
def test_fault_of_only_seed_is_invisible(shared: Cluster, fault: str) -> None:
    """The client knows the other nodes only through discovery."""
    keys = Client(shared.node(1).http_url, timeout=WAIT_TIMEOUT_S).namespace(f"{fault}:")
    stop = threading.Event()
    results = []

    def count() -> None:
        while not stop.wait(0.005):
            results.append(keys.incr("n"))
            keys.set(f"k{results[-1]}", "v")

    with keys.lock("lock"), keys.watch("w") as events, ThreadPoolExecutor(3) as pool:
        assert next(events) == Resync()
        counters = [pool.submit(count) for _ in range(3)]
        try:
            wait_until(lambda: len(results) > 10, "the counters run")
            getattr(shared, fault)(1)
            version = keys.set("w", "after the fault")
        finally:
            stop.set()
        for counter in counters:
            counter.result()
        assert next(events) in (Changed("w", version), Resync("too-old"))
    assert sorted(results) == list(range(1, int(keys.get("n", 0)) + 1))
