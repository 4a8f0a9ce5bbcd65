"""Manages the triggers of raftcache.postgres. Credentials come from the RAFTCACHE_* variables."""

from __future__ import annotations

import argparse
import os
import sys
from typing import Final

from raftcache.client import Client, Error
from raftcache.postgres import PostgresCache
from raftcache.terminal import printable

LOCK_TIMEOUT_S: Final = 10
"""While the command waits for a lock, the application's writers wait behind it."""


def main() -> None:
    parser = argparse.ArgumentParser("python -m raftcache.postgres", description=__doc__)
    parser.add_argument("--database", help="default: DATABASE_URL, then libpq's PG* variables")
    parser.add_argument("--url", help="nodes of the cache; default: RAFTCACHE_URLS")
    add = parser.add_subparsers(dest="command", required=True).add_parser
    install = add("install", help="list tables, and invalidate all results")
    install.add_argument("--prefix", required=True, help="prefix of the application's namespace")
    for each in (install, add("remove", help="remove the triggers of some tables, or everything")):
        each.add_argument("tables", nargs="*")
    add("suspend", help="stop caching, and let any program write").add_argument(
        "--without-cache", action="store_true", help="only after all readers have been disabled"
    )
    add("resume", help="invalidate all results, and enforce invalidation again")
    add("status", help="show the state and the listed tables")
    options = vars(parser.parse_args())
    command, url = options.pop("command"), options.pop("database") or os.getenv("DATABASE_URL", "")
    try:
        import psycopg
    except ImportError:
        sys.exit("raftcache: this command needs psycopg. Install raftcache[postgres].")
    try:
        with Client(options.pop("url")) as client, psycopg.connect(url) as connection:
            connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
            connection.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT_S}s'")
            cache = PostgresCache(client.namespace(options.pop("prefix", "")))
            if command != "status":
                getattr(cache, command)(connection, *options.pop("tables", ()), **options)
            found = cache.installation(connection)
            problem = cache._cluster_problem(found) if found and command == "status" else None
    except (Error, psycopg.Error, ValueError, OSError) as error:
        sys.exit(f"raftcache: {command} failed: {printable(str(error))}")
    print(
        "state:", "not installed" if not found else "suspended" if found.suspended else "enforced"
    )
    if found:
        print("prefix:", printable(found.prefix.decode(errors="surrogateescape")))
        print("tables:", *map(printable, sorted(found.tables)))
    if problem:
        sys.exit(f"raftcache: writes to these tables fail. {printable(problem)}")


if __name__ == "__main__":
    main()
