"""django-oscar under Gunicorn, with ``ATOMIC_REQUESTS``, signed-in users and writes from ``psql``.

Each page is compared with the one that Oscar's own template tags render.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator

import httpx
import pytest

from jepsen_like.database.programs import command
from raftcache.testing.cluster import Cluster
from tests.support.django_sites import Project
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.parametrize("path", ["/catalogue/category/tea_1/", "/members/"]),
]

ALL_HITS = {"hit": 8}  # two menus, three cards and their captions
TOKEN_OR_TIME = re.compile(r'value="\w{64}"|<meta name="created".*')
CHANGES = {
    "UPDATE partner_stockrecord SET price = price + 1": "changed: partner_stockrecord",
    "UPDATE catalogue_category SET name = name || 's'": "changed: catalogue_category",
    "UPDATE catalogue_product SET title = title || 's'": "no stored result",  # other arguments
    "UPDATE catalogue_productimage SET product_id = product_id % 3 + 1": (
        "changed: catalogue_productimage"
    ),
}


@pytest.fixture(scope="module")
def project(
    secure: Cluster, database_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Project:
    project = Project("oscar", secure, database_url, tmp_path_factory.mktemp("oscar"))
    project.run(sys.executable, "install.py")
    return project


@pytest.fixture(scope="module")
def url(project: Project) -> Iterator[str]:
    with project.serve() as url:
        yield url


@pytest.fixture
def browser(url: str, path: str) -> Iterator[httpx.Client]:
    """A customer for whom the page is cached."""
    with httpx.Client(base_url=url, timeout=WAIT_TIMEOUT_S) as browser:
        sign_in(browser, "ann")
        assert ALL_HITS in [visit(browser, path)[1] for _ in range(3)]
        yield browser


def sign_in(browser: httpx.Client, name: str) -> None:
    browser.cookies.clear()
    form = {"login-username": f"{name}@example.com", "login-password": "secret", "login_submit": 1}
    assert name in browser.post("/accounts/login/", data=form, follow_redirects=True).text


def visit(browser: httpx.Client, path: str) -> tuple[str, dict[str, int]]:
    """Return the page, and the outcomes of its cached calls."""
    responses = [browser.get(path, headers=x).raise_for_status() for x in ({}, {"Uncached": "1"})]
    page, original = (TOKEN_OR_TIME.sub("", x.text) for x in responses)
    assert page == original and page.count('src="/media/cache/') >= 3
    assert responses[1].headers["Calls"] == "{}"
    return page, json.loads(responses[0].headers["Calls"])


def test_customers_share_results(browser: httpx.Client, path: str) -> None:
    sign_in(browser, "bob")
    before, calls = visit(browser, path)
    assert calls == ALL_HITS
    browser.post("/basket/add/1/", data={"quantity": 1}, follow_redirects=True).raise_for_status()
    page, calls = visit(browser, path)
    assert page != before and calls == ALL_HITS


def test_write_from_psql_changes_the_page(
    project: Project, browser: httpx.Client, path: str
) -> None:
    before, _ = visit(browser, path)
    for statement, reason in CHANGES.items():
        project.run(*command("psql"), "oscar", "--no-psqlrc", "--command", statement)
        page, calls = visit(browser, path)
        assert page != before and {"hit", reason} <= {*calls}, statement
        assert visit(browser, path) == (page, ALL_HITS)
        before = page


def test_page_works_after_clear(browser: httpx.Client, path: str) -> None:
    """sorl-thumbnail reads its table, which is not listed, only after a miss of its own."""
    browser.post("/clear/").raise_for_status()
    assert [visit(browser, path)[1] for _ in range(3)] == [
        {"no stored result": 5, "unlisted tables: thumbnail_kvstore": 3},
        {"hit": 5, "no stored result": 3},
        ALL_HITS,
    ]
