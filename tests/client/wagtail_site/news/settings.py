"""The addresses and credentials of the cache are in the environment."""

INSTALLED_APPS = [
    "news",
    "wagtail.users",
    "wagtail.search",
    "wagtail.admin",
    "wagtail",
    "taggit",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.staticfiles",
]
CACHES = {
    "default": {
        "BACKEND": "raftcache.django.Cache",
        "TIMEOUT": 3600,
        "OPTIONS": {"near": 1000, "timeout": 30},
    }
}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "news.db",
        "OPTIONS": {"timeout": 30},
    }
}
SESSION_ENGINE = "raftcache.django"
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "news.middleware.invalidate_listing",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": ["django.template.context_processors.request"]},
    }
]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "news.urls"
SECRET_KEY = "only for tests"
STATIC_URL = "/static/"
WAGTAIL_SITE_NAME = "News"
WAGTAILADMIN_BASE_URL = "http://127.0.0.1"
