"""Gunicorn hooks that inject the fault in a request's ``Fault`` header."""

import contextlib
import signal
from unittest import mock

import psycopg
from django.db import connection
from django.urls import resolve

import raftcache

LISTING = "SELECT url_path, title FROM public_article ORDER BY path"
patches = contextlib.ExitStack()


def when_ready(server):
    resolve("/")  # imports the views once, instead of in each new worker


def pre_request(worker, request):
    fault = dict(request.headers).get("FAULT")
    if fault == "lose-invalidation":
        patches.enter_context(mock.patch.object(raftcache.AsyncNamespace, "delete_many"))
    elif fault:
        kill_at_commit(after=fault == "kill-after-commit")


def post_request(worker, request):
    patches.close()


def kill_at_commit(after):
    """Kill the worker at the first ``COMMIT`` that changes the listing."""
    connection.ensure_connection()
    db, execute, commit = connection.connection, psycopg.Cursor.execute, psycopg.Connection.commit
    listing = db.execute(LISTING).fetchall()

    def die_if_changed():
        if db.execute(LISTING).fetchall() != listing:
            if after:
                commit(db)
            signal.raise_signal(signal.SIGKILL)

    def execute_or_die(cursor, query, *args, **kwargs):
        if query == "COMMIT":
            die_if_changed()
        return execute(cursor, query, *args, **kwargs)

    psycopg.Cursor.execute = execute_or_die
    db.commit = lambda: die_if_changed() or commit(db)
