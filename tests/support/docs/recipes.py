"""The recipes in docs/develop, and the programs that check them."""

import re

from tests.support.docs.pages import blocks

SET_UP_DJANGO = """
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(
    CACHES={
        "default": {
            "BACKEND": "raftcache.django.Cache",
            "LOCATION": "127.0.0.1:8001",
            "OPTIONS": {"timeout": 30},
        }
    },
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["shop"],
)
django.setup()
call_command("migrate", run_syncdb=True)
"""
CLIENT_PAGE = "docs/develop/write-a-client.md"
FAILOVER_PAGE = "docs/develop/client-failover.md"
FRAMEWORKS_PAGE = "docs/develop/frameworks.md"
RECIPES_PAGE = "docs/develop/recipes.md"
TESTING_PAGE = "docs/develop/testing.md"
"""Only its shell example runs here. tests/testing/test_plugin.py runs its Python examples."""
GUIDES = (
    "docs/develop/http.md",
    "docs/develop/compare-and-set.md",
    "docs/develop/transactions.md",
    RECIPES_PAGE,
    "docs/develop/watch.md",
    FRAMEWORKS_PAGE,
)
DATABASE_HEADINGS = ("Cache database results", "A racing fill is discarded", "Cache a Django query")
"""The sections whose examples tests/docs/test_database.py runs."""
CACHE_IMPORT = re.compile(r"^from cache import .*\n", re.MULTILINE)
PRINTED = re.compile(r"(?:print|console\.log)\(.* (?:#|//) (.+)")
"""A line that prints, with the expected output in its comment."""
START_TIMEOUT_S = 60.0
PACKAGES = ("express", "express-session", "connect-redis", "redis")
DJANGO = """
import django
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES=CACHES,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="x",
    SESSION_ENGINE=SESSION_ENGINE,
)
django.setup()
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

for i in range(20):
    cache.set("count", i, 30)
    assert cache.get("count") == i
cache.set_many({"a": 1, "b": [2]})
assert cache.get_many(["a", "b"]) == {"a": 1, "b": [2]}
session = SessionStore()
session["user"] = "ann"
session.save()
assert SessionStore(session.session_key)["user"] == "ann"

import redis

prefix = ":1:django.contrib.sessions.cache"
assert list(redis.Redis(port=6379).scan_iter(f"*{prefix}*"))
"""
DJANGO_WORKER = """
from django.http import HttpResponse
from django.test import Client
from django.urls import path


def page(request):
    if "user" in request.GET:
        request.session["user"] = request.GET["user"]
    request.session["pages"] = request.session.get("pages", 0) + 1
    return HttpResponse(request.session.get("user", "anonymous"))


urlpatterns = [path("", page)]


def use(number):
    browser = Client()
    browser.get("/", {"user": f"user {number}"})
    while busy:
        assert browser.get("/").content.decode() == f"user {number}"
"""
LOCK_WORKER = """
import threading

written, holder = [0], threading.Lock()


def write(what, token):
    assert holder.acquire(blocking=False), "the lock has two holders"
    assert token > written[-1]
    written.append(token)
    holder.release()


def use(number):
    while busy:
        create_invoices(write)
"""
RATE_LIMIT_WORKER = """
passed = []


def use(number):
    while busy:
        if allowed(str(number % 2), 50):
            passed.append(number % 2)
        assert passed.count(number % 2) <= 50
"""
SESSION_WORKER = """
def use(number):
    token = sign_in(f"user {number}")
    while busy:
        assert current_user(token) == f"user {number}"
        revoked = sign_in("another")
        sign_out(revoked)
        assert current_user(revoked) is None
"""
RUN_WORKERS = """
from concurrent.futures import ThreadPoolExecutor

busy = True
with ThreadPoolExecutor(10) as pool:
    users = [pool.submit(use, number) for number in range(10)]
    input("Now kill the node.")
    busy = False
for user in users:
    user.result()
"""
FLASK = """
client = app.test_client()
assert client.get("/report/bees").json == {"report": "Report on bees"}
cache.set("report:bees", '{"report": "kept"}')
assert client.get("/report/bees").json == {"report": "kept"}
assert client.delete("/report/bees").json == {"deleted": True}
"""
FASTAPI = """
from fastapi.testclient import TestClient

with TestClient(app) as client:
    assert [client.post("/visits/home").json() for _ in range(3)] == [1, 2, 3]
    assert client.get("/report/bees").json() == {"title": "Report on bees"}
    assert client.portal.call(cache.exists, "report:bees")
    client.portal.call(cache.set, "report:bees", '{"title": "Stored"}')
    assert client.portal.call(report, "bees") == Report(title="Stored")
    assert client.put("/report/bees").is_success
    assert client.get("/report/bees").json() == {"title": "Report on bees"}
    assert client.get("/authors").json() == [{"name": "Ann"}]
    assert client.portal.call(cache.exists, "authors")
    assert client.portal.call(authors) == [Author("Ann")]
"""
LOCK = """
written = []


def write(what, token):
    assert not create_invoices(None)
    written.append(token)


assert create_invoices(write)
assert create_invoices(write)
assert written[0] < written[1]
"""
STAMPEDE = """
calls = []


def compute():
    calls.append(1)
    if len(calls) > 1:
        assert cached("report", None) == "report 1"
    return f"report {len(calls)}"


assert cached("report", compute) == cached("report", None) == "report 1"
cache.expire("report", 5)
assert cached("report", compute) == cached("report", None) == "report 2"
assert cached("slow", lambda: cache.delete("slow") and "outdated") == "outdated"
assert cached("slow", lambda: "new") == "new"
"""
RATE_LIMIT = """
assert [allowed("ann", 3) for _ in range(5)] == [True] * 3 + [False] * 2
assert allowed("bob", 3)
assert 50 < cache.ttl("rate:ann") <= 60
cache.expire("rate:ann", 0)
assert allowed("ann", 3)
"""
SESSION = """
token = sign_in("ann")
assert current_user(token) == "ann"
sign_out(token)
assert current_user(token) is None
"""
QUEUE = """
import contextlib

done = []
enqueue("first")
enqueue("second")
with contextlib.suppress(ZeroDivisionError):
    work_once("ann", lambda job: 1 / 0)
while work_once("ann", done.append, 0.01):
    pass
assert done == ["first", "second"]
"""
CELERY = """
import os, signal, time
from tasks import add, result_of

assert result_of(add.delay(2, 3), 60) == 5
os.kill({pid}, signal.{signal})
deadline, sent = time.monotonic() + 70, []
while "{signal}" == "SIGSTOP" and not any(task.ready() for task in sent):  # some may be lost
    assert time.monotonic() < deadline, "the worker has not resumed"
    sent.append(add.delay(0, 0))
    time.sleep(1)
assert [result_of(add.delay(n, n), 30) for n in range(20)] == [*range(0, 40, 2)]
"""
TRANSFER = """
import contextlib

cache.set("ann", 100)
transfer("ann", "bob", 70)
with contextlib.suppress(ValueError):
    transfer("ann", "bob", 70)
assert cache.mget("ann", "bob") == ["30", "70"]
"""
RECIPE_CHECKS = {
    "Django": ("django", DJANGO),
    "Django's Redis backend": ("django", DJANGO),
    "Flask": ("flask", FLASK),
    "FastAPI": ("fastapi", FASTAPI),
    "Locks with a Redis client": ("redis", LOCK),
    "Transactions with a Redis client": ("redis", TRANSFER),
    "Stampede protection with a Redis client": ("redis", STAMPEDE),
    "Rate limits with a Redis client": ("redis", RATE_LIMIT),
    "Sessions with a Redis client": ("redis", SESSION),
    "Build a reliable queue": ("redis", QUEUE),
    # Only the settings are evaluated. tests/works_with/failover runs django-redis itself.
    "django-redis": ("redis", "assert cache.set('greeting', 'hello')"),
}
"""The required package and the checks for each framework or redis-py example, by heading."""


def cache_module() -> str:
    """Return ``cache.py``, which the redis-py examples import."""
    (text,) = (x.text for x in blocks(FAILOVER_PAGE, "python") if x.heading == "redis-py")
    return text


def recipe(heading: str) -> str:
    """Return the example under ``heading``, with ``cache.py`` inlined if it imports it."""
    pages = *GUIDES, FAILOVER_PAGE
    (text,) = (x.text for page in pages for x in blocks(page, "python") if x.heading == heading)
    return cache_module() + CACHE_IMPORT.sub("", text) if CACHE_IMPORT.search(text) else text
