"""Settings for ``DATABASE_URL``, ``RAFTCACHE_URLS`` and the database driver in ``DRIVER``."""

import os
import sys
from urllib.parse import urlsplit

URL, DRIVER = urlsplit(os.environ["DATABASE_URL"]), os.environ["DRIVER"]
if DRIVER == "psycopg2":
    sys.modules["psycopg"] = None
POSTGRES = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": URL.hostname,
    "PORT": URL.port,
    "NAME": URL.path[1:],
    "USER": URL.username,
    "PASSWORD": URL.password,
    "DISABLE_SERVER_SIDE_CURSORS": DRIVER == "pgbouncer",
}
POOL = {"ENGINE": __package__, "OPTIONS": {"pool": {"min_size": 2}, "server_side_binding": True}}
DATABASES = {
    "default": POSTGRES | {"ATOMIC_REQUESTS": True} | (POOL if DRIVER == "pool" else {}),
    "replica": POSTGRES | {"TEST": {"MIRROR": "default"}},
    "tenant": POSTGRES | {"NAME": URL.path[1:] + "_tenant"},
    "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
}
CACHE = {"BACKEND": "raftcache.django.Cache", "OPTIONS": {"timeout": 60}}
CACHES = {
    "default": CACHE,
    "next release": CACHE | {"VERSION": 2},
    "other site": CACHE | {"KEY_PREFIX": "other"},
    "unversioned 1": CACHE | {"KEY_FUNCTION": lambda key, *_: key},
    "unversioned 2": CACHE | {"KEY_FUNCTION": lambda key, *_: key, "VERSION": 2},
    "disabled": CACHE | {"TIMEOUT": 0},
    "down": CACHE | {"LOCATION": "https://127.0.0.1:1"},
    "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
}
INSTALLED_APPS = ["raftcache.postgres.django", __package__]
RAFTCACHE_MODELS = ["shop.Offer"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ALLOWED_HOSTS = ["*"]
