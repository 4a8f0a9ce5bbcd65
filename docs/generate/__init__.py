"""Generators of the reference pages in ``docs/reference``. ``make docs`` runs them.

Each generator module has a ``render()`` function that returns the Markdown of one whole page, and
is registered in ``pages.py``.
"""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
