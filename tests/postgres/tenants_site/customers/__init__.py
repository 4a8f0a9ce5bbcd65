"""The shared application of a django-tenants project."""
