"""The cache does not have the ``KEY_FUNCTION`` of django-tenants."""

SHARED_APPS = ["django_tenants", "customers", "django.contrib.contenttypes"]
TENANT_APPS = RAFTCACHE_MODELS = ["invoices"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS, "raftcache.postgres.django"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": "tenants"}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
CACHES = {"default": {"BACKEND": "raftcache.django.Cache", "OPTIONS": {"timeout": 30}}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
RAFTCACHE_STRICT = True
