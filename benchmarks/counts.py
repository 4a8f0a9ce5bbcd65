"""Count the Python calls, bytecodes and peer messages per request in a simulated cluster.

    python benchmarks/counts.py [put get ...] [--clients 1 48] [--base COMMIT] [--functions 30]

The counts are sums over three nodes. They depend on the Python version, but not on the machine or
its load. ``measuring/counting.py`` defines the workloads and what is counted.
"""

import argparse
import sys
from pathlib import Path

import msgspec
from measuring import counting
from measuring.counting import WORKLOADS, Cost
from measuring.stats import markdown_table

from jepsen_like.checkouts import WORKING_TREE, CheckoutError, export, run_script


def measure(tree: Path, cases: list[tuple[str, int]]) -> list[Cost]:
    print(f"Counting in {tree}", file=sys.stderr)
    output = run_script(tree, Path(counting.__file__), msgspec.json.encode(cases).decode())
    return msgspec.json.Decoder(Cost).decode_lines(output)


def summary(cost: Cost, base: Cost | None) -> list[str]:
    cells = [f"{total:,.2f}" for total in cost.totals]
    if base is None:
        return cells
    return [
        f"{cell} ({new / old - 1:+.1%})" if old else cell
        for cell, new, old in zip(cells, cost.totals, base.totals, strict=True)
    ]


def function_table(cost: Cost, base: Cost | None, limit: int) -> str:
    """Format the functions with the most bytecodes, or with the largest change from ``base``."""
    sign, base = ("+", base) if base else ("", Cost({}, {}, 0))
    names = sorted({*cost.calls, *base.calls})
    calls = {x: cost.calls.get(x, 0) - base.calls.get(x, 0) for x in names}
    bytecodes = {x: cost.bytecodes.get(x, 0) - base.bytecodes.get(x, 0) for x in names}
    names.sort(key=lambda name: -abs(bytecodes[name]))
    rows = [[x, f"{calls[x]:{sign}.2f}", f"{bytecodes[x]:{sign}.1f}"] for x in names[:limit]]
    return markdown_table(["Function", "Calls", "Bytecodes"], rows)


def main() -> int:
    """Run the workloads and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("workloads", nargs="*", help=f"default: {' '.join(WORKLOADS)}")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 48], help="default: 1 48")
    parser.add_argument("--base", metavar="COMMIT", help="show the changes since this commit")
    parser.add_argument("--functions", type=int, metavar="N", help="list the top N functions")
    args = parser.parse_args()
    if not set(args.workloads) <= WORKLOADS.keys():
        parser.error(f"unknown workload; expected one of {', '.join(WORKLOADS)}")
    if min(args.clients) < 1:
        parser.error("--clients must be at least 1")
    cases = [(name, clients) for name in args.workloads or WORKLOADS for clients in args.clients]
    try:
        bases = measure(export(args.base), cases) if args.base else [None] * len(cases)
        costs = measure(WORKING_TREE, cases)
    except CheckoutError as error:
        parser.exit(2, f"counts.py: {error}\n")
    rows = []
    for (name, clients), cost, base in zip(cases, costs, bases, strict=True):
        rows.append([name, str(clients), *summary(cost, base)])
        if args.functions:
            print(f"{name}, clients: {clients}\n\n{function_table(cost, base, args.functions)}\n")
    print(markdown_table(["Per request", "Clients", "Calls", "Bytecodes", "Peer messages"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
