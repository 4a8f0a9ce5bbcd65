"""Manages the triggers of raftcache.postgres. It does not contact the cache."""

from __future__ import annotations

import argparse
import os
import sys

from raftcache.common.terminal import printable
from raftcache.postgres import install, installation, remove


def main() -> None:
    parser = argparse.ArgumentParser("python -m raftcache.postgres", description=__doc__)
    parser.add_argument("--database", help="default: DATABASE_URL, then libpq's PG* variables")
    add = parser.add_subparsers(dest="command", required=True).add_parser
    for each in (
        add("install", help="list tables, and invalidate all results"),
        add("remove", help="remove the triggers of some tables, or everything"),
    ):
        each.add_argument("tables", nargs="*")
    add("status", help="show the listed tables, and exit with 1 if nothing can be cached")
    options = parser.parse_args()
    try:
        import psycopg
    except ImportError:
        sys.exit("raftcache: this command needs psycopg. Install raftcache[postgres].")
    try:
        url = options.database or os.getenv("DATABASE_URL", "")
        with psycopg.connect(url, autocommit=True) as connection:
            if change := {"install": install, "remove": remove}.get(options.command):
                change(connection, *options.tables)
            found = installation(connection)
    except (psycopg.Error, ValueError) as error:
        sys.exit(f"raftcache: {options.command} failed: {printable(str(error))}")
    problem = found.problem if found else "not installed"
    print("state:", problem or "installed")
    if found:
        print("tables:", *map(printable, sorted(found.tables)))
    if problem and not change:
        sys.exit(1)


if __name__ == "__main__":
    main()
