"""A Django project, which ``tests.postgres.test_django`` runs in its own processes."""
