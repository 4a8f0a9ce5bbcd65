"""The effects of signals in each phase of a command, also as process 1 of a container."""

import contextlib
import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGPIPE, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2

import pytest

from raftcache.testing.ports import free_ports
from tests.support.cli.runner import PYTHON, TIMEOUT_S, clean_environment
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

IGNORED = SIGHUP, SIGUSR1, SIGUSR2, SIGPIPE
CONTAINER = "unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"
PROGRAM = """
import os, resource, signal, time
from raftcache import cli
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for each in signal.SIGHUP, signal.SIGQUIT:  # the test run may ignore them
    signal.signal(each, signal.SIG_DFL)
def hang(*_):
    os.write(2, b"hanging")
    while True:
        time.sleep(0.01)
{}
cli.main()
"""
RESTART = """
from raftcache.node import LayoutMismatchError, Node
async def mismatch(_):
    Node.open, error = hang, LayoutMismatchError.__new__(LayoutMismatchError)
    error.colocate_prefixes = ()
    {}
    raise error
Node.start = mismatch
"""
PHASES = {
    "imports": "cli.server_problem = hang",
    "loading": "from raftcache.node import Node; Node.open = hang",
    "loading again": RESTART.format(""),
}
FINALIZER = """
import threading
class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
def collect(*_, **__):
    lock = threading.Lock()
    try:
        with lock:
            [Garbage(), Garbage()]  # the second finalizer discards the repeated interrupt
    finally:
        lock.acquire()  # blocks if the interrupt has skipped the release
    hang()
"""
SIGNAL_ON_CALL = """
import http.client, sys, threading
def on_event(frame, event, _):
    if event == "call" and frame.f_code is {}.__code__:
        signal.raise_signal(signal.SIGTERM)
sys.setprofile(on_event)
"""


def children_of(pid: int) -> list[int]:
    return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


class Command:
    def __init__(self, process: subprocess.Popen[bytes], log: Path, in_container: bool) -> None:
        self._process = process
        self._log = log
        self._in_container = in_container

    @cached_property
    def pid(self) -> int:
        """Found on first use, because a command that signals itself may already have exited."""
        if not self._in_container:
            return self._process.pid
        (pid,) = wait_until(lambda: children_of(self._process.pid), "the container")
        return pid

    def children(self) -> list[int]:
        return children_of(self.pid)

    def until(self, text: str) -> None:
        wait_until(lambda: text in self._log.read_text(), text)

    def send(self, *signals: int) -> None:
        for signum in signals:
            for pid in (*self.children(), self.pid):
                os.kill(pid, signum)

    def status(self) -> int:
        status = self._process.wait(TIMEOUT_S)
        assert "Traceback" not in self._log.read_text()
        return 128 - status if status < 0 else status


Start = Callable[..., Command]


@pytest.fixture(params=[(), CONTAINER], ids=["ordinary", "process-1"])
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Start]:
    if subprocess.run(["env", *request.param, "test", "-d", "/proc/self/task"]).returncode:
        pytest.skip("requires Linux with user namespaces")
    with contextlib.ExitStack() as stack:

        def run(*arguments: str, setup: str = "") -> Command:
            command = [*request.param, PYTHON, "-c", PROGRAM.format(setup), *arguments]
            log = stack.enter_context((tmp_path / "log").open("w"))
            process = subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment())
            stack.enter_context(process)
            stack.callback(process.send_signal, SIGKILL)
            return Command(process, tmp_path / "log", bool(request.param))

        yield run


def serve(nodes: int = 1) -> list[str]:
    addresses = (f"127.0.0.1:{port}" for port in free_ports(2 * nodes))
    members = ",".join(f"n{i}={next(addresses)}/{next(addresses)}" for i in range(nodes))
    return ["serve", "--memory", "--node=n0", f"--members={members}"]


@pytest.mark.parametrize(
    ("phase", "signum", "status"),
    [*((x, SIGTERM, 0) for x in PHASES), ("loading", SIGINT, 0), ("imports", SIGQUIT, 131)],
)
def test_starting_node_exits_at_once(start: Start, phase: str, signum: int, status: int) -> None:
    node = start(*serve(), setup=PHASES[phase])
    node.until("hanging")
    node.send(*IGNORED, signum)
    assert node.status() == status


def test_signaled_node_does_not_load_again(start: Start) -> None:
    setup = RESTART.format("signal.raise_signal(signal.SIGTERM)")
    assert start(*serve(), setup=setup).status() == 0


def test_node_that_waits_to_join_stops_despite_further_signals(start: Start) -> None:
    setup = "import atexit; atexit.register(signal.raise_signal, signal.SIGTERM)"
    node = start(*serve(3), setup=setup)
    node.until("serving")
    node.send(*IGNORED, SIGINT)
    assert node.status() == 0
    node.until("stopped")


def test_serving_node_and_its_worker_ignore_reload_signals(start: Start) -> None:
    (port,) = free_ports(1)
    node = start(*serve(), "--fixed-membership", f"--resp-bind=127.0.0.1:{port}")
    node.until("serving")
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:

        def runs_script() -> bool:  # only a worker has coroutines
            client.sendall(b"EVAL 'return coroutine and 1' 0\r\n")
            return client.recv(1000) == b":1\r\n"

        wait_until(runs_script, "a script")
        workers = node.children()
        node.send(*IGNORED)
        assert runs_script() and workers and {*workers} <= {*node.children()}
    node.send(SIGTERM)
    assert node.status() == 0
    node.until("stopped")


@pytest.mark.parametrize(
    ("command", "signum"),
    [
        ("bootstrap --url", SIGTERM),
        ("top --url", SIGINT),
        ("bench --address", SIGTERM),
        ("backup - --url", SIGHUP),
    ],
)
def test_waiting_command_is_interrupted(start: Start, command: str, signum: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        process = start(*command.split(), f"127.0.0.1:{server.getsockname()[1]}")
        with server.accept()[0]:
            process.send(signum)
            assert process.status() == 130


@pytest.mark.parametrize(
    ("command", "setup", "status"),
    [
        ("top", "cli.server_problem = collect", 130),
        ("top", "from raftcache.tools import http_client; http_client.request = collect", 130),
        ("demo", "from raftcache.cli import demo; demo._run_cluster = collect", 128 + SIGTERM),
    ],
    ids=["imports", "request", "demo"],
)
def test_signal_in_finalizer_is_not_lost(
    start: Start, command: str, setup: str, status: int
) -> None:
    assert start(command, setup=FINALIZER + setup).status() == status


@pytest.mark.parametrize("command", ["top --url", "backup - --url"])
def test_signal_in_constructor_prints_no_traceback(start: Start, command: str) -> None:
    setup = SIGNAL_ON_CALL.format("http.client.HTTPResponse.__init__")
    with socket.create_server(("127.0.0.1", 0)) as server:
        process = start(*command.split(), f"127.0.0.1:{server.getsockname()[1]}", setup=setup)
        assert process.status() == 130


def test_signal_while_an_event_is_unlocked_prints_no_traceback(start: Start) -> None:
    setup = SIGNAL_ON_CALL.format("threading.Condition._acquire_restore")
    setup += "cli.server_problem = lambda: threading.Event().wait(0)"
    assert start("top", setup=setup).status() == 130


@pytest.mark.parametrize("failure", ["Garbage()", "fail()"])
def test_error_without_signal_is_reported(start: Start, failure: str) -> None:
    setup = f"""
def fail(*_):
    raise RuntimeError("a bug")
class Garbage:
    __del__ = fail
cli.server_problem = lambda: {failure}"""
    start("top", setup=setup).until("RuntimeError: a bug")


@pytest.mark.parametrize("repeated", [SIGTERM, SIGHUP, SIGINT])
def test_only_ctrl_c_cuts_the_cleanup_short(start: Start, tmp_path: Path, repeated: int) -> None:
    setup = f"""
def work():
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.raise_signal({repeated})
        os.mkdir("{tmp_path}/cleaned")
cli.server_problem = work"""
    assert start("top", setup=setup).status() == 130
    assert (tmp_path / "cleaned").exists() == (repeated != SIGINT)


def test_cleanup_after_an_event_loop_survives_a_repeated_signal(start: Start) -> None:
    setup = """
from raftcache.tools.event_loop import run_interruptible
async def stop():
    signal.raise_signal(signal.SIGTERM)
def work():
    try:
        run_interruptible(stop())
    finally:
        signal.raise_signal(signal.SIGTERM)
        os.write(2, b"cleaned")
cli.server_problem = work"""
    process = start("bench", setup=setup)
    assert process.status() == 130
    process.until("cleaned")


@pytest.mark.parametrize("signum", [SIGINT, SIGTERM])
def test_health_check_is_interrupted(start: Start, signum: int) -> None:
    process = start("ready", setup="from raftcache.cli import ready; ready._probe = hang")
    process.until("hanging")
    process.send(signum)
    assert process.status() == 130


def test_command_under_nohup_ignores_sighup(start: Start) -> None:
    setup = """signal.signal(signal.SIGHUP, signal.SIG_IGN)
cli.server_problem = lambda: hang(signal.raise_signal(signal.SIGHUP))"""
    process = start("top", setup=setup)
    process.until("hanging")
    process.send(SIGTERM)
    assert process.status() == 130
