import uuid

from django.core.cache import cache
from django.http import JsonResponse
from wagtail.models import Page


class Article(Page):
    pass


class Section(Page):
    def listing(self):
        """Return the public articles, and an ID that repeats only in a cache hit."""
        return Article.objects.descendant_of(self).live().public().order_by("path"), uuid.uuid4()

    def serve(self, request):
        before = cache.client.stats
        articles, load = cache.get_or_set("listing", self.listing)
        after = cache.client.stats
        is_near = after.near_hits > before.near_hits and after.remote_hits == before.remote_hits
        rows = [[each.url_path, each.title] for each in articles]
        return JsonResponse({"articles": rows, "load": load, "near": is_near})
