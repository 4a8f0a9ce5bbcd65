"""Fuzz a target for a given time, or replay saved inputs."""

import argparse
import random
from pathlib import Path

import raftcache.compat.install  # noqa: F401  (declares all commands and endpoints)
from tests.fuzz.fuzzer import cpu_time_limit, fuzz, target, target_names


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("target", choices=target_names())
    parser.add_argument(
        "inputs", nargs="*", type=Path, help="input files to replay instead of fuzzing"
    )
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.getrandbits(32))
    args = parser.parse_args()
    for path in args.inputs:
        with cpu_time_limit():
            target(args.target)(path.read_bytes())
        print(f"{path}: passed")
    if not args.inputs:
        print(f"--seed {args.seed}", flush=True)
        print(f"no failures in {fuzz(args.target, args.seconds, args.seed)} inputs")


if __name__ == "__main__":
    main()
