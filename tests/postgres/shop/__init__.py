"""A Django project, which ``test_django`` runs in its own processes."""
