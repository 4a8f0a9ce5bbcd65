import signal

from django.core.cache import cache
from django.db import transaction


def invalidate_listing(get_response):
    """Delete the listing after each form's commit, and inject the fault in the ``Fault`` header."""

    def middleware(request):
        def inject(fault):
            if request.headers.get("Fault") == fault:
                signal.raise_signal(signal.SIGKILL)

        if request.method != "POST":
            return get_response(request)
        with transaction.atomic():
            transaction.on_commit(lambda: inject("kill-before-deletion"))
            transaction.on_commit(lambda: cache.delete("listing"))
            response = get_response(request)
            inject("kill-before-commit")
        inject("kill-after-deletion")
        return response

    return middleware
