"""A Wagtail site with cached listings. It contains no invalidation."""
