"""Rewrite the generated pages."""

from __future__ import annotations

from docs.generate import ROOT
from docs.generate.pages import GENERATORS, render_page

for page in GENERATORS:
    (ROOT / page).write_text(render_page(page))
