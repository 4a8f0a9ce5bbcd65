"""``run --command`` and ``run --system package.module:function``."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.live.verdict.outcome import InjectedFault, ProgramEnd
from jepsen_like.live.verdict.results import about_program
from tests.support.paths import ROOT
from tests.support.waiting import alive, until

FAKE = ["run", "--system", "tests.support.jepsen.fake_system:system"]


def run(*arguments: str) -> int:
    return main([*FAKE, "--faults", "none", "--seconds", "30", *arguments])


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Reports are written to the present directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.integration
def test_a_program_is_told_where_the_nodes_are(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "echo nodes: $FAKE_NODES") == 0
    assert "nodes: n1,n2,n3\n" in capfd.readouterr().out


@pytest.mark.integration
def test_the_status_is_that_of_the_program_if_it_fails(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "exit 7") == 7
    assert run("--command", "no-such-program") == 127
    output = capfd.readouterr()
    assert "'exit 7' ended with status 7" in output.out
    assert "no-such-program" in output.err and "not found" in output.err


@pytest.mark.integration
def test_a_program_is_stopped_after_its_time(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "sleep 600", "--seconds", "0.2") == 0
    assert "'sleep 600' was stopped at" in capfd.readouterr().out


@pytest.mark.integration
def test_own_clients_may_work_beside_the_program(capfd: pytest.CaptureFixture[str]) -> None:
    options = ("--workloads", "register", "--setting", "defect=stale read")
    assert run("--command", "sleep 1", *options) == 1
    assert "NOT LINEARIZABLE" in capfd.readouterr().out


def test_what_was_broken_is_told_when_a_program_has_failed() -> None:
    faults = [
        InjectedFault("kill-one", "n1", 1.0, 2.5),
        InjectedFault("pause-one", "n2", 4.0, 9.0),
        InjectedFault("partition-one", "n3", 6.0, 7.0),
    ]
    text = "\n".join(about_program(ProgramEnd("pytest", 1, 5.0, None), faults, 0.0))
    assert "(5.0 s), after 2 faults" in text
    assert "(2.5 s): kill-one: n1" in text
    assert "to the end of the program: pause-one: n2" in text
    assert "n3" not in text
    assert len(about_program(ProgramEnd("pytest", 0, 5.0, None), faults, 0.0)) == 1


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_is_left_when_a_run_is_stopped(number: signal.Signals, directory: Path) -> None:
    """The shell, and what it has started in the background."""
    command = "sleep 600 & echo $$ $! > pids.new; mv pids.new pids; wait"
    process = subprocess.Popen(
        [sys.executable, "-m", "jepsen_like", *FAKE, "--faults", "none", "--command", command],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    )
    while not (directory / "pids").exists():
        assert process.poll() is None
        time.sleep(0.02)
    pids = [int(pid) for pid in (directory / "pids").read_text().split()]
    process.send_signal(number)
    assert process.wait() == (130 if number == signal.SIGINT else -number)
    until(lambda: not any(alive(pid) for pid in pids), "the program's processes have ended")


@pytest.mark.parametrize(
    ("system", "message"),
    [
        ("lokal", "write package.module:function, or one of: docker, etcd, local"),
        ("no.such:system", "No module named 'no'"),
        ("tests.support.jepsen.fake_system:nothing", "has no attribute 'nothing'"),
        ("builtins:repr", "which lacks addresses, connect"),
    ],
)
def test_a_system_that_is_none_is_refused(
    system: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "--system", system]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.e2e
def test_the_examples_do_what_they_say(capfd: pytest.CaptureFixture[str]) -> None:
    examples = ROOT / "tests/live/examples"
    visits = f"{sys.executable} {examples / 'visits.py'}"
    assert main(["run", "--command", visits]) == 0
    assert "2000 visits, 2000 counted" in capfd.readouterr().out
    forgetful = ["--system", "tests.live.examples.forgetful:system", "--seconds", "10"]
    assert main(["run", *forgetful, "--faults", "partition"]) == 1
    assert "NOT LINEARIZABLE" in capfd.readouterr().out
