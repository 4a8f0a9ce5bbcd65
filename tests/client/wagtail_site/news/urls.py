"""Wagtail's URLs, and two changes that scripts make but the admin interface does not."""

from django.shortcuts import redirect
from django.urls import include, path
from wagtail.models import Page


def unpublish_children(request, pk):
    Page.objects.get(pk=pk).get_children().unpublish()
    return redirect("/")


def save_base_page(request, pk):
    page = Page.objects.get(pk=pk)
    page.title = request.POST["title"]
    page.save()
    return redirect("/")


urlpatterns = [
    path("scripts/<int:pk>/unpublish-children/", unpublish_children),
    path("scripts/<int:pk>/save/", save_base_page),
    path("admin/", include("wagtail.admin.urls")),
    path("", include("wagtail.urls")),
]
