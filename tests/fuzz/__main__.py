"""``python -m tests.fuzz``: look for faults for as long as you like, or try an input again."""

from __future__ import annotations

import argparse
import random
from pathlib import Path

from tests.fuzz.fuzzer import fuzz, limited, names, target


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("target", choices=names())
    parser.add_argument("inputs", nargs="*", type=Path, help="files to try, and nothing else")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.getrandbits(32))
    args = parser.parse_args()
    for path in args.inputs:
        with limited():
            target(args.target)(path.read_bytes())
        print(f"{path}: nothing found")
    if not args.inputs:
        print(f"--seed {args.seed}", flush=True)
        print(f"nothing found with {fuzz(args.target, args.seconds, args.seed)} inputs")


if __name__ == "__main__":
    main()
