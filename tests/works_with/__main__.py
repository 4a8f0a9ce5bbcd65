"""Run the programs of tests/works_with on a cluster like that of make demo, and write what came of
them into docs/works-with.md. With names, only those programs that have one of them in their own."""

from __future__ import annotations

import argparse

import pytest

from raftcache.testing.local_cluster import Cluster, Plan
from tests.support.clients.runner import run
from tests.works_with import page
from tests.works_with.uses import uses


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.works_with", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    names = parser.parse_args().names
    rows = {}
    with Cluster(Plan(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        for use in uses():
            if names and not any(name in use.name for name in names):
                continue
            try:
                result = run(use, cluster)
            except pytest.skip.Exception as error:
                print(f"{use.name}: {error}", flush=True)
                continue
            rows[use] = page.row(use, result)
            print(rows[use], flush=True)
            if not result.works and use.needs is None:
                print(result.output)
        cluster.keep = False
    page.write(rows)


if __name__ == "__main__":
    main()
