"""A ticket sale that sells exactly its stock, although the leader is killed.

    .venv/bin/python examples/tickets.py [--buyers 32] [--tickets 2000]

The example starts a three-node cluster. Each buyer takes tickets until none is left. A purchase is
one decrement with ``min=0``, so buyers never conflict, however many there are. Halfway through the
sale, the example kills the leader.
"""

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import raftcache
from raftcache.testing.cluster import Cluster

STOCK = "stock:concert"


def buy(cache: raftcache.Client) -> int | None:
    """Take a ticket and return its number, or None if the sale is sold out."""
    try:
        return cache.incr(STOCK, -1, min=0) + 1
    except raftcache.OutOfBounds:
        return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--buyers", type=int, default=32, help="threads (default: 32)")
    parser.add_argument("--tickets", type=int, default=2000, help="stock (default: 2000)")
    args = parser.parse_args()
    if args.buyers < 1 or args.tickets < 1:
        parser.error("--buyers and --tickets must be positive")
    sold: list[int] = []

    # A full cache could otherwise evict the counter, and the sale would end early.
    with Cluster(nodes=3, groups=1, no_evict_prefixes="stock:") as cluster:
        cache = cluster.client(timeout=30)
        cache.set(STOCK, str(args.tickets))
        leader = cluster.leader()

        def buy_until_sold_out() -> None:
            while (ticket := buy(cache)) is not None:
                sold.append(ticket)
                if ticket == args.tickets // 2 + 1:
                    cluster.kill(leader)
                    print(f"Killed the leader with {ticket - 1} tickets left.")

        print(f"Selling {args.tickets} tickets to {args.buyers} buyers.")
        started = time.monotonic()
        with ThreadPoolExecutor(args.buyers) as pool:
            for buyer in [pool.submit(buy_until_sold_out) for _ in range(args.buyers)]:
                buyer.result()
        seconds = time.monotonic() - started
        left = int(cache.get(STOCK, b"0"))

    twice = len(sold) - len(set(sold))
    print(f"Sold {len(sold)} tickets in {seconds:.1f} s, {twice} of them twice. {left} are left.")
    return 0 if sorted(sold) == [*range(1, args.tickets + 1)] and not left else 1


if __name__ == "__main__":
    sys.exit(main())
