"""Rewrite the generated pages."""

from docs.generate import ROOT
from docs.generate.missing import UndocumentedError
from docs.generate.pages import GENERATORS, render_page

for page in GENERATORS:
    try:
        (ROOT / page).write_text(render_page(page))
    except UndocumentedError as error:
        raise SystemExit(f"Cannot generate {page}: {error}") from None
