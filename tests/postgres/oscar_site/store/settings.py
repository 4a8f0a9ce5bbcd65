"""The addresses and credentials of PostgreSQL and of the cache are in the environment."""

import oscar
from oscar.defaults import *  # noqa: F403

INSTALLED_APPS = [*oscar.INSTALLED_APPS, "sorl.thumbnail", "raftcache.postgres.django"]
RAFTCACHE_MODELS = ["catalogue", "partner"]
CACHES = {
    "default": {"BACKEND": "raftcache.django.Cache", "TIMEOUT": 3600, "OPTIONS": {"timeout": 30}}
}
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": "oscar", "ATOMIC_REQUESTS": True}
}
MIDDLEWARE = [
    "store.urls.report_calls",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "oscar.apps.basket.middleware.BasketMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "oscar.core.context_processors.metadata",
            ],
            "libraries": {"category_tags": "store.tags", "product_tags": "store.tags"},
        },
    }
]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}
AUTHENTICATION_BACKENDS = ["oscar.apps.customer.auth_backends.EmailBackend"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
HAYSTACK_CONNECTIONS = {
    "default": {"ENGINE": "haystack.backends.whoosh_backend.WhooshEngine", "PATH": "index"}
}
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "store.urls"
SECRET_KEY = "only for tests"
SITE_ID = 1
STATIC_URL, MEDIA_URL, MEDIA_ROOT = "/static/", "/media/", "media"
