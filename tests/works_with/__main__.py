"""Run the programs in tests/works_with and record the results on the client compatibility page.

The cluster is configured like that of make demo. If names are given, only programs whose name
contains one of them are run.
"""

import argparse

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients.runner import run
from tests.works_with import page
from tests.works_with.uses import find_examples


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.works_with", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    names = parser.parse_args().names
    rows = {}
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        for example in find_examples():
            if names and not any(name in example.name for name in names):
                continue
            try:
                result = run(example, cluster)
            except pytest.skip.Exception as error:
                print(f"{example.name}: {error}", flush=True)
                continue
            rows[example] = page.row(example, result)
            print(rows[example], flush=True)
            if not result.works and example.needs is None:
                print(result.output)
        cluster.keep_directory = False
    page.write(rows)


if __name__ == "__main__":
    main()
