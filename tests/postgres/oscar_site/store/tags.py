"""Cached forms of two of Oscar's template tags. With the header ``Uncached``, the originals run."""

from types import SimpleNamespace

from django.template import Context, Library
from django.utils.html import escape
from django.utils.safestring import mark_safe
from oscar.apps.basket.models import Basket
from oscar.apps.partner.strategy import Selector
from oscar.templatetags import category_tags, product_tags

from raftcache.postgres.django import cached

register = Library()
menu = cached(category_tags.get_annotated_list)


@cached
def card(product):
    request = SimpleNamespace(basket=Basket(), strategy=Selector().strategy(), session={})
    request.basket.strategy = request.strategy
    context = Context({"request": request, "csrf_token": "{token}"})
    return product_tags.render_product(context, product)


@cached
def caption(product):
    return ", ".join(product.categories.values_list("name", flat=True))


@register.simple_tag(takes_context=True)
def category_tree(context, **options):
    return (menu.__wrapped__ if "Uncached" in context.request.headers else menu)(**options)


@register.simple_tag(takes_context=True)
def render_product(context, product):
    if "Uncached" in context.request.headers:
        return product_tags.render_product(context, product) + escape(caption.__wrapped__(product))
    # Oscar has prefetched so much that the card of its own instance would read no table.
    html = card(type(product).objects.get(pk=product.pk))
    return mark_safe(html.replace("{token}", str(context["csrf_token"]))) + escape(caption(product))
