"""Tests that output for operators never blocks a node, and that lost lines are counted."""

import contextlib
import gzip
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

import raftcache
from raftcache.runtime import output
from raftcache.runtime.fatal import EXIT_STATUS
from raftcache.testing.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

PRELUDE = """
import ctypes, faulthandler, logging, resource, sys, threading, warnings, structlog
from raftcache.runtime import fatal, logs, output
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
output.unblock_standard_streams()
faulthandler.enable(2)
logs.configure("n1")
log = structlog.get_logger()
"""
SOURCES = """
log.info("from structlog")
logging.getLogger("asyncio").error("from logging")
warnings.warn("from warnings")
print("from print", flush=True)
thread = threading.Thread(target=int, args=["from a thread"])
thread.start()
thread.join()
type("Garbage", (), {"__del__": lambda self: int("from a finalizer")})()
"""
EXITS = {
    "log.info('last words')": 0,
    "raise ValueError('last words')": 1,
    "fatal.exit_process('last words', ValueError())": EXIT_STATUS,
}


@pytest.fixture
def full_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * 512)
    os.set_blocking(writer, True)
    yield writer
    os.close(reader)
    os.close(writer)


def run(code: str, destination: int) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-c", PRELUDE + code]
    return subprocess.run(
        command, stdout=destination, stderr=subprocess.STDOUT, timeout=WAIT_TIMEOUT_S
    )


@pytest.mark.integration
@pytest.mark.parametrize(("ending", "status"), EXITS.items())
def test_exit_writes_buffered_lines(ending: str, status: int) -> None:
    result = run(SOURCES + "sys.stderr.write('line\\n' * 100_000)\n" + ending, subprocess.PIPE)
    assert result.returncode == status
    for source in ("structlog", "logging", "warnings", "print", "a thread", "a finalizer"):
        assert f"from {source}".encode() in result.stdout
    assert b"last words" in result.stdout


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ending", "status"), [*EXITS.items(), ("ctypes.string_at(0)", -signal.SIGSEGV)]
)
def test_full_pipe_blocks_neither_output_nor_exit(ending: str, status: int, full_pipe: int) -> None:
    assert run(SOURCES + ending, full_pipe).returncode == status
    assert os.get_blocking(full_pipe)


@pytest.mark.integration
def test_closed_pipe_drops_lines() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    code = "for _ in range(7): log.info('a')\noutput.drain()\nexit(output.dropped_lines['stderr'])"
    result = run(code, writer)
    os.close(writer)
    assert result.returncode == 7


@pytest.mark.integration
def test_stalled_stderr_reports_dropped_lines_when_it_resumes() -> None:
    code = "for n in range(900): log.info('a', n=n, text='x' * 10_000)\nprint()\noutput.WAIT_S = 60"
    command = [sys.executable, "-c", PRELUDE + code]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        *kept, report = map(json.loads, process.communicate()[1].splitlines())
    assert [line["n"] for line in kept] == sorted({line["n"] for line in kept})
    assert (report["event"], report["lines"]) == ("log lines dropped", 900 - len(kept))


def test_stalled_file_buffers_a_bounded_number_of_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "WAIT_S", 0.0)
    monkeypatch.setattr(output, "MAX_BUFFER_BYTES", 100)
    os.mkfifo(path := tmp_path / "fifo")
    lines = [f"line {number:04}" for number in range(25)]
    with capture_logs() as logged:
        file = output.LogFile(path, 4096)
        for line in lines:
            file.write(line)
        file.close()
        assert path.read_text().splitlines() == lines[:10]
    assert (logged[-1]["output"], logged[-1]["lines"]) == ("audit", 15)


def write_lines(file: output.LogFile, numbers: range) -> None:
    for number in numbers:
        file.write(f"{number:09}")
    file.drain(time.monotonic() + WAIT_TIMEOUT_S)


def numbers_in(*paths: Path) -> list[int]:
    contents = (
        gzip.decompress(x.read_bytes()) if x.suffix == ".gz" else x.read_bytes() for x in paths
    )
    return sorted(int(line) for content in contents for line in content.splitlines())


@pytest.mark.parametrize(
    "rotation",
    [
        "mv log log.1",
        "mv log log.1; touch log",
        "mv log log.1; touch log; gzip log.1",
        "cp log log.1; : > log",
        "cp log saved; rm log",
    ],
)
def test_log_file_survives_rotation_by_another_program(rotation: str, tmp_path: Path) -> None:
    with contextlib.closing(output.LogFile(tmp_path / "log", 100)) as file:
        write_lines(file, range(3))
        subprocess.run(["sh", "-ec", rotation], cwd=tmp_path, check=True)
        write_lines(file, range(3, 5))
        assert numbers_in(tmp_path / "log") == [3, 4]
    with contextlib.closing(output.LogFile(tmp_path / "log", 100)) as file:
        write_lines(file, range(5, 20))
    assert numbers_in(*tmp_path.iterdir()) == [*range(20)]


def test_log_file_follows_link_to_rotated_file(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(target := tmp_path / "log")
    with contextlib.closing(output.LogFile(tmp_path / "link", 100)) as file:
        write_lines(file, range(3))
        target.rename(tmp_path / "log.1")
        write_lines(file, range(3, 20))
    assert numbers_in(target) == [*range(3, 20)]


def test_log_file_fills_old_file_while_new_one_is_unusable(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with capture_logs() as logged, contextlib.closing(output.LogFile(path, 100)) as file:
        write_lines(file, range(3))
        old = path.rename(tmp_path / "log.1")
        path.mkdir()
        write_lines(file, range(3, 12))
        path.rmdir()
        write_lines(file, range(12, 13))
    assert (numbers_in(old), numbers_in(path)) == ([*range(10)], [12])
    assert (logged[0]["event"], logged[-1]["lines"]) == ("failed to write to log file", 2)


def test_log_file_in_missing_directory_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        output.LogFile(tmp_path / "missing" / "log", 4096)


@pytest.mark.integration
@pytest.mark.parametrize("audit_log", ["/dev/stdout", "fifo"])
def test_node_serves_and_stops_while_its_output_is_stalled(
    audit_log: str, full_pipe: int, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "fifo")
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [sys.executable, "-m", "raftcache", "serve", "--memory", "--fixed-membership"]
    command += ["--node=n1", f"--members=n1={peer}/{http}", f"--audit-log={tmp_path / audit_log}"]

    def fetch(path: str, method: str = "GET") -> bytes | None:
        request = urllib.request.Request(f"http://{http}{path}", method=method)
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=5) as response:
            return bytes(response.read())
        return None

    with subprocess.Popen(command, stdout=full_pipe, stderr=full_pipe) as node:
        try:
            wait_until(lambda: fetch("/readyz") is not None, "the node to be ready")
            assert fetch("/v1/keys?prefix=audited", "DELETE") is not None
            with raftcache.Client(http) as cache:
                cache.set("k", "v")
                assert cache.get("k") == b"v"
            assert b'changes_total{protocol="http"} 1' in (fetch("/metrics") or b"")
            node.terminate()
            assert node.wait(WAIT_TIMEOUT_S) == 0
        finally:
            node.kill()
