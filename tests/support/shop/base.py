"""A database backend that extends PostgreSQL's, as that of PostGIS does."""

from django.db.backends.postgresql import base


class DatabaseWrapper(base.DatabaseWrapper):
    pass
