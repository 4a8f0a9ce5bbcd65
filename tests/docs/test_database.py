"""Runs the examples of the database recipe, and reproduces the limits that it states."""

from pathlib import Path

import pytest

from raftcache.testing.local_cluster import LocalCluster
from tests.support.docs.commands import run_python
from tests.support.docs.recipes import DATABASE_HEADINGS, SET_UP_DJANGO, recipe

pytestmark = pytest.mark.integration

EXAMPLE, RACE, DJANGO = map(recipe, DATABASE_HEADINGS)
PLAIN_FILL = """
def plain_fill(function):
    def call(name):
        assert cache.get(f"price:{name}") is None
        cache.set(f"price:{name}", str(result := function(name)), ttl=300)
        return result
    return call

cache.cached = lambda key, ttl: plain_fill
"""
CLAIMS = {
    "deletion follows commit": """
in_transaction = []
price.invalidate = lambda name: in_transaction.append(db.in_transaction)
set_price("tea", 13)
assert in_transaction == [False]
""",
    "write without deletion": """
assert price("tea") == 12
db.executescript("UPDATE product SET price = 13")
assert price("tea") == 12 and 0 < cache.entry("price:tea").ttl <= 300
""",
    "earlier snapshot": """
db.execute("VACUUM INTO 'shop.db'")
db, reader = sqlite3.connect("shop.db"), sqlite3.connect("shop.db")
db.executescript("PRAGMA journal_mode = WAL")
reader.executescript("BEGIN; SELECT * FROM product")
set_price("tea", 13)
db = reader
price("tea")
db.commit()
assert (price("tea"), query_price("tea")) == (12, 13)
""",
    "uncommitted write": """
db.execute("UPDATE product SET price = 13")
price("tea")
db.rollback()
assert (price("tea"), query_price("tea")) == (13, 12)
""",
    "racing refresh": 'price("tea")\n' + RACE.replace("ttl=300", "ttl=600, refresh=400"),
}
MODELS = """
from django.db import models

class Product(models.Model):
    name, price = models.TextField(primary_key=True), models.IntegerField()
"""
USE_DJANGO = """
from django.db.models.signals import post_init

Product.objects.create(name="tea", price=10)
assert price("tea") == 10 and 0 < cache.client.entry("django::1:price:tea").ttl <= 300
with transaction.atomic():
    set_price("tea", 11)
    assert cache.get("price:tea") == 10

def write_during_fill(**kwargs):
    post_init.disconnect(write_during_fill)
    set_price("tea", 12)

post_init.connect(write_during_fill)
assert [price("tea"), cache.get("price:tea"), price("tea")] == [11, None, 12]
"""


@pytest.fixture(autouse=True)
def workdir(cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_racing_fill_is_discarded(cluster: LocalCluster) -> None:
    run_python(cluster, EXAMPLE + RACE)


def test_race_example_fails_with_plain_fill(cluster: LocalCluster) -> None:
    program = EXAMPLE + PLAIN_FILL + RACE
    line = program.partition("# its result was not stored")[0].count("\n") + 1
    with pytest.raises(AssertionError, match=f"line {line}, in <module>"):
        run_python(cluster, program)


@pytest.mark.parametrize("name", CLAIMS)
def test_example_behaves_as_stated(cluster: LocalCluster, name: str) -> None:
    run_python(cluster, EXAMPLE + CLAIMS[name])


def test_django_example_deletes_after_commit_and_discards_racing_fill(
    cluster: LocalCluster,
) -> None:
    Path("shop").mkdir()
    Path("shop/models.py").write_text(MODELS)
    run_python(cluster, SET_UP_DJANGO + DJANGO + USE_DJANGO)
