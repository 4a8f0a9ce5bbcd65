"""Creates tenants, and checks that each has its own results and gets hits."""

import itertools
from contextlib import nullcontext

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django_tenants.utils import schema_context

from raftcache.postgres.django import cached, stats

django.setup()
call_command("makemigrations", "customers", "invoices", verbosity=0)
call_command("migrate_schemas", verbosity=0)
customers, invoices = (
    apps.get_model(x).objects for x in ("customers.Customer", "invoices.Invoice")
)


@cached
def texts():
    return [each.text for each in invoices.all()]


def check(name, expected, mode=nullcontext):
    """The cached call is the first query after each change of the tenant."""
    hits = sum(each.hits for each in stats().values())
    for _ in range(2):
        with schema_context(name), mode():
            assert texts() == expected
    assert stats()["__main__.texts"].hits == hits + 1, stats()


modes = {"a": nullcontext, "b": transaction.atomic}
for name, mode in modes.items():
    with mode():
        customers.create(schema_name=name)
    check(name, [])
    with schema_context(name):
        invoices.create()

for settings.TENANT_LIMIT_SET_CALLS, mode in itertools.product([False, True], modes.values()):
    for name in "ab":
        connection.cursor().execute(f"UPDATE {name}.invoices_invoice SET text = '{name}'")
    connection.close()
    for name in "ab":
        check(name, [name], mode)

customers.get(schema_name="a").delete()
customers.create(schema_name="a")
check("a", [])
