"""Runs the examples of docs/develop/tags.md, also against each other."""

import subprocess

import pytest

from tests.support.docs.commands import (
    prepare_workdir,
    run_example,
    run_python,
    with_cluster_ports,
)
from tests.support.docs.pages import blocks, read, shell_examples
from tests.support.docs.recipes import SET_UP_DJANGO
from tests.support.programs import program

pytestmark = pytest.mark.integration

PAGE = "docs/develop/tags.md"
FIRST, *OTHERS = (block.text for block in blocks(PAGE, "python"))
DEFINITIONS = FIRST.partition("assert ")[0]
(DJANGO,) = (block.text for block in blocks(PAGE, "py"))
RECIPE = read("examples/tags.mjs")
MODELS = """
from django.db import models

class Product(models.Model):
    price = models.IntegerField()
"""
USE_DJANGO = """
from django.core.cache import cache
from django.db import transaction
from shop.models import Product

Product.objects.create(id=7, price=10)
assert price(7) == 10
with transaction.atomic():
    set_price(7, 11)
    assert price(7) == 10
assert price(7) == 11
"""


def run_node(cluster, text):
    result = subprocess.run(
        [program("node", "nodejs"), "--input-type=module"],
        input=with_cluster_ports(cluster, text),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


def test_python_examples_run(cluster):
    run_python(cluster, "\n".join([FIRST, *OTHERS]))


def test_django_example_invalidates_after_commit(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/models.py").write_text(MODELS)
    run_python(cluster, SET_UP_DJANGO + DJANGO + USE_DJANGO)


def test_curl_invalidates_result_of_python(cluster, tmp_path):
    program("curl", "curl")
    run_python(cluster, DEFINITIONS + "assert price(7) == 10; prices[7] = 0; assert price(7) == 10")
    (example,) = shell_examples(PAGE)
    run_example(cluster, example, prepare_workdir(tmp_path), {})
    run_python(cluster, DEFINITIONS + "prices[7] = 0; assert price(7) == 0")


def test_recipe_shares_results_and_tags_with_python(cluster):
    functions = RECIPE.partition("console.log")[0]
    assert run_node(cluster, RECIPE) == ["40", "40", "45"]
    run_python(cluster, DEFINITIONS + "assert price(9) == 45; set_price(9, 50); price(8)")
    reads = "console.log(await price(8), await price(9)); await invalidate('product:8');"
    assert run_node(cluster, functions + reads) == ["25", "40"]
    run_python(cluster, DEFINITIONS + "prices[8] = 0; assert price(8) == 0")


def test_recipe_rejects_racing_fill_and_never_shortens_tag(cluster):
    race = """
await cached("k", ["é"], 60_000, () => invalidate("é").then(() => "old"));
console.log(await cached("k", ["é"], 60_000, () => "new"));
await cached("long", ["é"], 900_000, () => "");
await cached("short", ["é"], 1_000, () => "");
console.log((await batch([get(keyOf("é"))]))[0].ttl_ms > 900_000);
"""
    assert run_node(cluster, RECIPE.partition("console.log")[0] + race) == ["new", "true"]
