"""Tests of the pages about the simulator, the fault-injection harness and the benchmarks.

Most commands on these pages run for minutes or require root. The quick ones are executed, and the
flags of all of them are checked.
"""

import argparse
import json
import re
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from jepsen_like.live import command as live_command
from jepsen_like.live import failover_command, lasting_command
from jepsen_like.live.large import command as large_command
from jepsen_like.mutants import command as mutants_command
from jepsen_like.simulation import command as sim_command
from jepsen_like.simulation import same_trace
from jepsen_like.spec import command as spec_command
from raftcache.testing.local_cluster import LocalCluster
from tests.support.docs.commands import PYTHON, prepare_workdir, run_example
from tests.support.docs.pages import blocks, read, shell_examples, shell_lines
from tests.support.paths import ROOT

SIMULATOR: Final = "docs/development/simulator.md"
HARNESS: Final = "docs/development/fault-injection.md"
BENCHMARKS: Final = "docs/development/benchmarking.md"
PRINT_USAGES: Final = """
import contextlib, runpy, sys
for script in sys.argv[1:]:
    sys.argv = [script, "--help"]
    with contextlib.suppress(SystemExit):
        runpy.run_path(script, run_name="__main__")
"""
"""Runs all scripts in one interpreter, because their imports take most of the time."""


def test_harness_commands_have_valid_flags() -> None:
    subcommands = {
        "sim": sim_command,
        "same-trace": same_trace,
        "run": live_command,
        "failover": failover_command,
        "lasting": lasting_command,
        "large": large_command,
        "mutants": mutants_command,
        "spec": spec_command,
    }
    lines = [*shell_lines(SIMULATOR), *shell_lines(HARNESS)]
    lines += re.findall(r"`(python -m jepsen_like .*?)`", read("jepsen_like/README.md"))
    for line in lines:
        command = line.removeprefix("python -m tests.support.deploy ")
        name, *arguments = shlex.split(
            command.removeprefix("python -m jepsen_like "), comments=True
        )
        if name == "make":
            assert f"\n{arguments[0]}:" in read("Makefile")
        elif name != "check":  # executed below
            parser = argparse.ArgumentParser(allow_abbrev=False)
            subcommands[name].add_arguments(parser)
            parser.parse_args(arguments)


@pytest.mark.integration
def test_simulator_example_runs(cluster: LocalCluster, tmp_path: Path) -> None:
    (example,) = shell_examples(SIMULATOR, "Run the simulator")
    shortened = replace(example, line=f"{example.line} --seconds 2 --focus none --faults crash")
    run_example(cluster, shortened, tmp_path, {})


@pytest.mark.integration
def test_history_file_examples_run(cluster: LocalCluster, tmp_path: Path) -> None:
    (history,) = blocks(HARNESS, "json")
    (tmp_path / "history.jsonl").write_text(history.text)
    _, *file_checks = shell_examples(HARNESS, "Check a history")
    for example in file_checks:
        run_example(cluster, example, tmp_path, {})


@pytest.mark.nightly
@pytest.mark.exclusive
def test_make_faults_exercises_every_check_and_can_be_rechecked(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    (run, *_), (check, *_) = (shell_examples(HARNESS, x) for x in ("Run a test", "Check a history"))
    assert f"{run.line} $(FAULTS_FLAGS)" in read("Makefile")
    unshortened = replace(run, line=run.line.replace("--seconds ", "--seconds="))
    for example in unshortened, check:
        run_example(cluster, example, tmp_path, {})
    checks = json.loads((tmp_path / "run-local-0/verdict.json").read_text())["checks"]
    assert {x["result"] for x in checks} == {"passed"}, checks
    assert {"eviction", "no-evict", "client"} <= {x["name"] for x in checks}


@pytest.mark.integration
def test_benchmark_examples_run(cluster: LocalCluster, tmp_path: Path) -> None:
    directory = prepare_workdir(tmp_path)
    for example in shell_examples(BENCHMARKS):
        if example.line.startswith("raftcache bench"):
            run_example(cluster, example, directory, {})


@pytest.mark.e2e
def test_benchmark_scripts_have_documented_flags() -> None:
    scripts = sorted(ROOT.glob("benchmarks/[a-z]*.py"))
    output = subprocess.check_output(
        [PYTHON, "-c", PRINT_USAGES, *scripts], cwd=ROOT / "benchmarks", text=True
    )
    for script, usage in zip(scripts, re.split(r"(?m)^usage: ", output)[1:], strict=True):
        lines = [line for line in shell_lines(BENCHMARKS) if f"benchmarks/{script.name}" in line]
        assert lines, f"{script.name} is not documented"
        assert {*re.findall(r"--[\w-]+", " ".join(lines))} <= {*re.findall(r"--[\w-]+", usage)}
