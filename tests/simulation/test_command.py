"""``python -m jepsen_like sim``: its options, its output, and the commands that replay runs."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.measuring.machine import cpu_seconds
from jepsen_like.__main__ import main
from jepsen_like.report.progress import ProgressLine
from jepsen_like.simulation import command
from jepsen_like.simulation.env.scheduler import Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import Outcome
from tests.support.jepsen.simulator import parsed


def test_a_seed_draws_what_the_user_has_not_chosen() -> None:
    for seed in range(40):
        drawn = command.options_for(seed, parsed())
        chosen = command.options_for(seed, parsed("--nodes", "3", "--memory", "--seconds", "4"))
        assert (chosen.nodes, chosen.durable, chosen.seconds) == (3, False, 4.0)
        assert (chosen.groups, chosen.clients) == (drawn.groups, drawn.clients)
        assert chosen.settings == drawn.settings
    assert len({command.options_for(seed, parsed()).nodes for seed in range(40)}) == 3


@pytest.mark.parametrize("faults", ["all", "none", "partition,loss", "disk"])
def test_the_replay_command_has_the_same_options(faults: str) -> None:
    for seed in range(4):
        options = command.options_for(seed, parsed("--faults", faults, "--nodes", "5"))
        words = shlex.split(options.command(seed))
        assert words[:4] == ["python", "-m", "jepsen_like", "sim"]
        again = parsed(*words[4:])
        assert (again.seed, command.options_for(seed, again)) == (seed, options)


def test_unknown_faults_are_refused_with_those_that_are_known() -> None:
    with pytest.raises(ValueError, match=r"unknown faults earthquake; known: .*disk-flip"):
        command.options_for(0, parsed("--faults", "loss,earthquake"))


def test_a_violation_is_one_line_with_its_replay(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = Outcome(7, [Violation(1.5, "two leaders in a term", "n1 and n2")])
    command.report(outcome, Options(durable=False))
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("seed 7: two leaders in a term at 1.500000 s: n1 and n2  [python -m")
    assert line.endswith("]")


def test_the_summary_of_several_seeds_has_their_coverage(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["sim", "--seeds", "2", "--seconds", "1.5", "--faults", "crash"]) == 0
    said = capsys.readouterr()
    assert "elections" in said.out
    assert "2 seeds, 0 with violations, 0 undecided" in said.out
    assert "\r" not in said.err, "no bar where there is no terminal"


def test_without_a_terminal_progress_is_printed_at_intervals(
    capsys: pytest.CaptureFixture[str],
) -> None:
    ProgressLine(interval_s=1000.0).show("1/10 seeds", 0.1)
    ProgressLine(interval_s=0.0).show("2/10 seeds", 0.2)
    assert capsys.readouterr().err == "2/10 seeds\n"


@pytest.mark.integration
@pytest.mark.parametrize("bad", [False, True])
def test_after_ctrl_c_the_summary_has_what_was_found(
    bad: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(seed: int, options: Options) -> Outcome:
        if seed == 2:
            raise KeyboardInterrupt
        return Outcome(seed, [Violation(1.5, "two leaders in a term", "n1 and n2")] * bad)

    monkeypatch.setattr(command, "run", run)
    assert main(["sim", "--seeds", "5"]) == (1 if bad else 130)
    assert f"stopped after 2 of 5 seeds, {2 * bad} with violations" in capsys.readouterr().out


IMPORTED = """
import signal, sys
from jepsen_like import __main__
from jepsen_like.simulation import command
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background ignores it
print("imported", flush=True)
sys.exit(__main__.main(sys.argv[1:]))
"""


@pytest.mark.integration
@pytest.mark.parametrize("jobs", [1, 2])
def test_ctrl_c_ends_all_processes_without_a_traceback(jobs: int) -> None:
    words = ["sim", "--seeds", "100", "--seconds", "600", "--jobs", str(jobs)]
    with subprocess.Popen(
        [sys.executable, "-c", IMPORTED, *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "imported\n"
        before, deadline = work(process.pid), time.monotonic() + 120
        while work(process.pid) < before + 1.0:  # it plays
            assert process.poll() is None and time.monotonic() < deadline
            time.sleep(0.02)
        os.killpg(process.pid, signal.SIGINT)
        try:
            said, errors = process.communicate(timeout=60)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 130
    assert "stopped after 0 of 100 seeds" in said and "Traceback" not in errors


def work(pid: int) -> float:
    """CPU seconds of a process and of its children."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return cpu_seconds([pid, *map(int, children)])
