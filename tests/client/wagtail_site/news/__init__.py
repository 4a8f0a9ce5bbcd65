"""A Wagtail site with a cached listing."""
