"""Compare the throughput of BullMQ, Celery and RQ on raftcache and on Valkey, without WAIT."""

import argparse
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from measuring import labels, machine
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables
from measuring.systems import System, start_raftcache, start_valkey

sys.path.append(str(Path(__file__).parents[1]))
from tests.support.clients.runner import command_for

PROGRAMS = {"BullMQ": "bullmq.mjs", "Celery": "celery_tasks.py", "RQ": "rq_jobs.py"}
"""Each takes a port and a number of jobs, and prints a line before the first and after the last."""
JOBS = {"BullMQ": 1000, "Celery": 100, "RQ": 50}
TIMEOUT_S = 60


def run_jobs(system: System, library: str, jobs: int) -> RunResult:
    program = Path(__file__).with_name("jobs") / PROGRAMS[library]
    command = ["timeout", "--kill-after=0.1", str(TIMEOUT_S)]  # Celery takes seconds to shut down
    command += *command_for(program, program.read_text()), str(system.ports()[0]), str(jobs)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with machine.CpuMonitor(system.pids) as cpu:
            last_line = process.stdout.readline()
        process.terminate()
    if last_line != b"done\n":
        raise BenchmarkError(f"the program failed or took more than {TIMEOUT_S} s")
    return {"ops_per_s": jobs / cpu.seconds, "server_cpu_us_per_op": cpu.server_cpu_s * 1e6 / jobs}


def measure(jobs: Mapping[str, int], rounds: int) -> Runs:
    with ExitStack() as stack:
        systems = {labels.RAFTCACHE: start_raftcache(stack), labels.VALKEY: start_valkey(stack)}
        plan = {
            library: {name: partial(run_jobs, x, library, count) for name, x in systems.items()}
            for library, count in jobs.items()
        }
        return interleave(plan, rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    runs = measure(JOBS, parser.parse_args().rounds)
    return print_tables(runs, ops_per_s="Jobs per second", server_cpu_us_per_op="CPU µs per job")


if __name__ == "__main__":
    sys.exit(main())
