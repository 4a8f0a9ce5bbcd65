"""Oscar's URLs, and the test's access to the cache."""

import json
from collections import Counter

from django.apps import apps
from django.contrib.auth.decorators import login_required
from django.core.cache import cache
from django.db import connection
from django.http import HttpResponse
from django.urls import include, path
from oscar.apps.search.views.catalogue import CatalogueView

from raftcache.postgres.django import stats


def report_calls(get_response):
    """Send the request's hits and the reasons of its misses in the header ``Calls``."""

    def calls():
        return sum((Counter(x.reasons, hit=x.hits) for x in stats().values()), Counter())

    def middleware(request):
        before, response = calls(), get_response(request)
        response["Calls"] = json.dumps(calls() - before)
        return response

    return middleware


@login_required
def members(request):
    """Render inside the request's transaction. Oscar's own views render after it."""
    assert connection.in_atomic_block
    return CatalogueView.as_view()(request).render()


urlpatterns = [
    path("clear/", lambda _: HttpResponse(cache.clear())),
    path("members/", members),
    path("i18n/", include("django.conf.urls.i18n")),
    path("", include(apps.get_app_config("oscar").urls[0])),
]
