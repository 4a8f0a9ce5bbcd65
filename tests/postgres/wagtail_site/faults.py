"""Gunicorn hooks that inject the fault in a request's ``Fault`` header."""

import signal

import psycopg
from django.db import connection
from django.urls import resolve

LISTING = "SELECT url_path, title FROM public_article ORDER BY path"


def when_ready(server):
    resolve("/")  # imports the views once, instead of in each new worker


def pre_request(worker, request):
    if fault := dict(request.headers).get("FAULT"):
        kill_at_commit(after=fault == "kill-after-commit")


def kill_at_commit(after):
    """Kill the worker at the first commit that changes the listing."""
    connection.ensure_connection()
    db, execute, commit = connection.connection, psycopg.Cursor.execute, psycopg.Connection.commit
    listing = db.execute(LISTING).fetchall()

    def die_if_changed():
        if db.execute(LISTING).fetchall() != listing:
            if after:
                commit(db)
            signal.raise_signal(signal.SIGKILL)

    def execute_or_die(cursor, query, *args, **kwargs):
        execute(cursor, query, *args, **kwargs)
        if db.autocommit and cursor.statusmessage.startswith(("INSERT", "UPDATE", "DELETE")):
            die_if_changed()
        return cursor

    psycopg.Cursor.execute = execute_or_die
    db.commit = lambda: die_if_changed() or commit(db)
