"""Tests for the options, output and replay commands of ``python -m jepsen_like sim``."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.measuring.machine import cpu_seconds
from jepsen_like.__main__ import main
from jepsen_like.report.progress import ProgressLine
from jepsen_like.simulation import campaign, command
from jepsen_like.simulation.env.scheduler import Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult
from tests.support.jepsen.simulator import parse_options


def test_options_randomizes_only_unspecified_values() -> None:
    for seed in range(40):
        randomized = command.options_for(seed, parse_options("--lasting", "none"))
        explicit = command.options_for(
            seed, parse_options("--nodes", "3", "--memory", "--seconds", "4")
        )
        assert (explicit.nodes, explicit.durable, explicit.seconds) == (3, False, 4.0)
        assert (explicit.groups, explicit.clients) == (randomized.groups, randomized.clients)
        assert explicit.settings == randomized.settings
    assert {command.options_for(seed, parse_options()).nodes for seed in range(40)} > {1, 3, 5}


@pytest.mark.parametrize("faults", ["all", "none", "partition,loss", "disk"])
def test_replay_command_round_trips_options(faults: str) -> None:
    for seed in range(4):
        options = command.options_for(seed, parse_options("--faults", faults, "--nodes", "5"))
        argv = shlex.split(options.command(seed))
        assert argv[:4] == ["python", "-m", "jepsen_like", "sim"]
        reparsed = parse_options(*argv[4:])
        assert (reparsed.seed, command.options_for(seed, reparsed)) == (seed, options)


def test_unknown_fault_error_lists_known_families() -> None:
    with pytest.raises(
        ValueError, match=r"unknown fault family earthquake; choose from: .*disk-flip"
    ):
        command.options_for(0, parse_options("--faults", "loss,earthquake"))


def test_report_prints_one_line_with_replay_command(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = RunResult(7, [Violation(1.5, "two leaders in a term", "n1 and n2")])
    command.report(outcome, Options(durable=False))
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("seed 7: two leaders in a term at 1.500000 s: n1 and n2  [python -m")
    assert line.endswith("]")


def test_summary_has_counters_only_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--seconds", "1.5", "--faults", "crash", "--testers", "none", "--clients", "2"]
    flags += ["--nodes", "3", "--groups", "1"]
    assert main(["sim", "--seeds", "2", *flags]) == 0
    output = capsys.readouterr()
    _, totals, verdict = output.out.splitlines()
    assert re.search(r"checked operations: [1-9]", totals)
    assert verdict == "PASSED: 2 of 2 seeds passed."
    assert "\r" not in output.err, "no progress bar without a terminal"
    assert main(["sim", "--seed", "0", "--coverage", "--trace", *flags]) == 0
    details = capsys.readouterr().out
    assert "snapshots installed" in details
    assert "becomes leader of group 0" in details


@pytest.mark.parametrize("jobs", ["1", "3"])
def test_campaign_continues_after_a_seed_crashes(
    jobs: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(seed: int, options: Options) -> RunResult:
        if seed == 0:
            raise KeyError("n4")
        if seed == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        while seed == 2:
            pass
        return RunResult(seed, [])

    monkeypatch.setattr(campaign, "run", run)
    monkeypatch.setattr(campaign, "MAX_CPU_S", 1.0)
    assert main(["sim", "--seeds", "5", "--jobs", jobs]) == 1
    output = capsys.readouterr().out
    for seed, cause in enumerate(("KeyError", "SIGKILL", "limit on CPU time")):
        assert re.search(rf"seed {seed}: simulation crashed: .*{cause}.* --seed {seed}\]", output)
    assert output.endswith("FAILED: 2 of 5 seeds passed, 3 failed.\n")


def test_progress_is_periodic_without_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    ProgressLine(interval_s=1000.0).show("1/10 seeds", 0.1)
    ProgressLine(interval_s=0.0).show("2/10 seeds", 0.2)
    assert capsys.readouterr().err == "2/10 seeds\n"


@pytest.mark.integration
@pytest.mark.parametrize("violating", [False, True])
def test_ctrl_c_prints_partial_summary(
    violating: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_seeds(*_: object) -> Iterator[RunResult]:
        yield RunResult(0, [Violation(1.5, "two leaders in a term", "n1 and n2")] * violating)
        raise KeyboardInterrupt

    monkeypatch.setattr(command, "run_seeds", run_seeds)
    assert main(["sim", "--seeds", "5"]) == (1 if violating else 130)
    assert ("FAILED: 0 of 5" if violating else "INTERRUPTED: 1 of 5") in capsys.readouterr().out


LAUNCHER = """
import signal, sys
from jepsen_like import __main__
from jepsen_like.simulation import command
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background ignores it
print("imported", flush=True)
sys.exit(__main__.main(sys.argv[1:]))
"""


@pytest.mark.integration
@pytest.mark.parametrize("jobs", [1, 2])
def test_ctrl_c_stops_workers_without_traceback(jobs: int) -> None:
    argv = ["sim", "--seeds", "100", "--seconds", "600", "--jobs", str(jobs)]
    with subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, *argv],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "imported\n"
        before = total_cpu_seconds(process.pid)
        deadline = time.monotonic() + 120
        while total_cpu_seconds(process.pid) < before + 1.0:  # wait until seeds are running
            assert process.poll() is None and time.monotonic() < deadline
            time.sleep(0.02)
        os.killpg(process.pid, signal.SIGINT)
        try:
            output, errors = process.communicate(timeout=60)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 130
    assert "INTERRUPTED: 0 of 100 seeds" in output and "Traceback" not in errors


def total_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its children, in seconds."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return cpu_seconds([pid, *map(int, children)])
