"""Tests of ``raftcache demo`` in a terminal."""

import os
import re
import shlex
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli.runner import PYTHON
from tests.support.cli.screen import Screen, shell
from tests.support.waiting import is_alive, wait_until

pytestmark = pytest.mark.integration

TALLY = r"^([1-9][\d,]*) writes acknowledged, 0 lost, 0 stale reads, longest pause .*s$"


@pytest.fixture
def screen(tmp_path: Path) -> Iterator[Screen]:
    """A shell with the command ``demo``, which creates its directory in ``tmp_path``."""
    # Unlike an interactive shell, this script does not repair the terminal's modes.
    (tmp_path / "demo").write_text(
        f"trap : INT QUIT; stty -g >before; TMPDIR=. {shlex.quote(PYTHON)} -m raftcache demo"
        ' --port 0 "$@"; status=$?; stty -g >after; echo status $status\n'
    )
    with shell(tmp_path) as started:
        started.press("alias demo='sh demo'; clear", "Enter")
        yield started


def node_pid(screen: Screen, node: str, state: str = "ready") -> int:
    return int(screen.until(rf"^{node} +http\S+ +\d+ +\d+ +(\d+) +{state}")[1])


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def wait_for_writes(screen: Screen) -> None:
    def acknowledged() -> int:
        return int(screen.until(TALLY)[1].replace(",", ""))

    target = acknowledged() + 40
    wait_until(lambda: acknowledged() > target, "more writes are acknowledged")


def pause_leader(screen: Screen) -> str:
    """Return the paused node. The demo rejects the key while leadership moves between nodes."""
    unseen = ""
    for _ in range(5):
        screen.until(r"ready +\d group")
        screen.press("p")
        found = screen.until(rf"^(n\d) .* paused|^{unseen}(\S+) No node of the demo is a leader")
        if found[1]:
            return found[1]
        unseen += f"(?!{found[2]})"
        time.sleep(1)  # so that the next rejection has another timestamp
    raise AssertionError("the demo never found a leader")


def test_demo_survives_kills_and_a_paused_leader(screen: Screen, tmp_path: Path) -> None:
    screen.press("demo", "Enter")
    pids = [node_pid(screen, node) for node in ("n1", "n2", "n3")]
    screen.until(r"^Ready in (.*\n)+Keys: 1-3 .*\n(\d\d:.*\n){4}")  # the banner is still visible
    os.kill(pids[0], signal.SIGKILL)
    screen.until(r"^n1 .* down")
    wait_for_writes(screen)
    screen.press("2", "3")
    screen.until("Writes fail")
    assert not any(map(is_alive, pids))
    screen.press("1", "2", "3")
    pids = [node_pid(screen, node) for node in ("n1", "n2", "n3")]
    wait_for_writes(screen)
    paused = pause_leader(screen)
    wait_for_writes(screen)
    screen.press("p")
    node_pid(screen, paused)
    wait_for_writes(screen)
    screen.press("q")
    screen.until(rf"{TALLY}\nStopping ...\nstatus 0")
    assert not any(map(is_alive, pids))
    assert not list(tmp_path.glob("raftcache-demo-*"))


@pytest.mark.parametrize("ending", ["C-c", "C-\\", "SIGTERM", "SIGKILL", "hangup"])
def test_demo_exit_leaves_no_paused_node(screen: Screen, tmp_path: Path, ending: str) -> None:
    screen.press("demo --nodes 1 --memory", "Enter")
    node_pid(screen, "n1", r"ready +4 groups")
    screen.press("p")
    node = node_pid(screen, "n1", "paused")
    demo = parent_of(node)
    if ending == "hangup":
        screen.tmux("respawn-pane", "-k", "cat")
    elif ending.startswith("SIG"):
        os.kill(demo, signal.Signals[ending])
    else:
        screen.press(ending)
    wait_until(lambda: not (is_alive(node) or is_alive(demo)), "the demo and its node have exited")
    if ending != "SIGKILL":
        assert not list(tmp_path.glob("raftcache-demo-*"))
    if ending not in ("SIGKILL", "hangup"):
        screen.until(r"^status \d")
        assert (tmp_path / "after").read_text() == (tmp_path / "before").read_text()
        assert screen.tmux("display", "-p", "#{cursor_flag}") == "1\n"


def test_demo_reads_keys_only_in_the_foreground(screen: Screen) -> None:
    screen.press("demo --nodes 1 --memory &", "Enter")
    screen.until(r"Press Ctrl-C")
    wait_for_writes(screen)
    screen.press("clear; fg", "Enter")
    screen.until("^Keys: 1 ")
    screen.press("C-z", "q")  # the first has no effect
    screen.until("^status 0")


def test_demo_prints_plain_lines_to_a_file(screen: Screen, tmp_path: Path) -> None:
    output = tmp_path / "output"
    output.touch()
    screen.press("demo --nodes 1 --memory >output", "Enter")
    wait_until(lambda: re.search(TALLY, output.read_text(), re.MULTILINE), "the tally is printed")
    screen.press("1")
    screen.until("^1$")  # the terminal still echoes
    screen.press("C-c")
    wait_until(lambda: output.read_text().endswith("Stopping ...\nstatus 0\n"), "the demo exits")
    assert re.search(r"^n1 +http\S+ +\d+ +\d+ +\d+", output.read_text(), re.MULTILINE)
    assert b"\x1b" not in output.read_bytes()
