"""Helpers that parse simulator options and capture the trace of a run."""

import argparse

from jepsen_like.simulation import command
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run


def trace(seed: int, options: Options) -> str:
    lines: list[str] = []
    run(seed, options, trace=lines.append)
    return "\n".join(lines)


def parse_options(*args: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    return parser.parse_args(args)
