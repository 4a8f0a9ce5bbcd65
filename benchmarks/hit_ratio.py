"""Measure the hit ratio of each eviction policy on a real trace.

    python benchmarks/hit_ratio.py [--write]

``--write`` updates the table in ``docs/concepts/eviction.md``.
"""

import argparse
import sys
from pathlib import Path

from cachetools import LRUCache

ROOT = Path(__file__).parent.parent
sys.path.insert(0, str(ROOT))

from tests.support.cache.access_trace import (  # noqa: E402
    Trace,
    grouped_hits,
    load_trace,
    machine_hits,
    reference_hits,
    served_hits,
    skewed_groups,
)

PAGE = ROOT / "docs" / "concepts" / "eviction.md"
BEGIN = "<!-- table: benchmarks/hit_ratio.py --write -->"
END = "<!-- end of table -->"
FRACTIONS = (0.003, 0.01, 0.03, 0.1, 0.3)
POLICIES = ("lru", "s3fifo")
RATE = 50_000


def rows(trace: Trace) -> list[list[str]]:
    """Return the hit ratio of each policy at each cache size.

    Cache sizes are fractions of the total size of all objects in the trace.
    """
    costs = trace.costs()
    budgets = [int(fraction * sum(costs)) for fraction in FRACTIONS]
    requests = len(trace.requests)
    table = [
        [policy, *(f"{machine_hits(trace, f'cache-{policy}', b) / requests:.2%}" for b in budgets)]
        for policy in POLICIES
    ]
    table += [
        [f"{policy}, {RATE:,}/s"]
        + [f"{served_hits(trace, f'cache-{policy}', b, RATE) / requests:.2%}" for b in budgets]
        for policy in POLICIES
    ]
    reference = [reference_hits(trace, LRUCache(b, lambda cost: cost), costs) for b in budgets]
    table.append(["cachetools.LRUCache", *(f"{hits / requests:.2%}" for hits in reference)])
    return table


def main() -> None:
    """Print the table and, with ``--write``, update the documentation page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    write = parser.parse_args().write
    header = ["Policy", *(f"{fraction:.1%}" for fraction in FRACTIONS)]
    lines = [header, ["---"] * len(header), *rows(load_trace())]
    table = "\n".join("| " + " | ".join(line) + " |" for line in lines)
    print(table)
    trace = load_trace()
    for name, groups in skewed_groups(trace).items():
        hits, _ = grouped_hits(trace, groups, sum(trace.costs()) // 10)
        print(f"lru at 10%, {name}: {hits / len(trace.requests):.2%}")
    if write:
        text = PAGE.read_text()
        before, rest = text.split(BEGIN)
        PAGE.write_text(f"{before}{BEGIN}\n{table}\n{END}{rest.split(END)[1]}")


if __name__ == "__main__":
    main()
