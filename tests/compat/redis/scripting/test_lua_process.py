"""Lua worker processes: every script terminates, and none escapes the sandbox."""

import asyncio
import os
import resource
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcache.compat.redis.scripting import runner
from raftcache.compat.redis.scripting.lua import __file__ as FILE  # noqa: N812
from raftcache.runtime import subprocess_worker
from raftcache.runtime.subprocess_worker import ProcessWorker
from tests.support.lua.driver import Lua
from tests.support.lua.hostile import BIG, ENDLESS, EXPLOITS

pytestmark = pytest.mark.integration


@pytest.fixture
async def lua() -> AsyncIterator[Lua]:
    driver = Lua(
        script_isolation="process",
        max_script_steps=2_000_000,
        max_script_memory=12_000_000,
        max_command_time=2,  # includes the restart of a worker
    )
    yield driver
    driver.runtime.close()


_NEED_THE_TIMER = ("lazy pattern", "optional items", "iterator", "balanced", "coercions")
"""Scripts that cost seconds each, and end in the same way as ``pattern``."""


async def test_hostile_scripts_are_stopped(lua: Lua) -> None:
    """Each script exceeds the step, memory or time limit, and the next script still runs."""
    for name in sorted(ENDLESS.keys() - _NEED_THE_TIMER):
        reply = await lua.run(ENDLESS[name], BIG)
        assert reply.startswith(b"-ERR") and reply.endswith(b"was not applied\r\n"), name
        assert await lua.run("return #ARGV[1]", BIG) == b":1000000\r\n"


@pytest.mark.parametrize(
    "value",
    [
        "redis.call('RANGE', 5000)",
        "pcall(redis.call, 'RANGE', 5000)",
        "cjson.encode({i, ARGV[1]})",
        "cjson.decode('[' .. ('{},'):rep(1000) .. '1]')",
    ],
    ids=["reply", "caught", "string", "table"],
)
async def test_memory_error_in_callback_names_the_limit(value: str) -> None:
    await check_memory_error(f"local t = {{}} for i = 1, 1e6 do t[i] = {{{value}}} end", BIG)


@pytest.mark.parametrize(("count", "size"), [(300_000, 6), (5, 1_000_000)])
async def test_memory_error_in_arguments_names_the_limit(count: int, size: int) -> None:
    args = [(b"%d" % number).zfill(size) for number in range(count)]
    await check_memory_error("return 1", *args)


async def check_memory_error(source: str, *args: bytes) -> None:
    lua = Lua(script_isolation="process", max_script_memory=4_000_000)
    try:
        assert b"exceeded its memory limit (4000000 bytes)" in await lua.run(source, *args)
        assert await lua.run("return 1") == b":1\r\n"
    finally:
        lua.runtime.close()


@pytest.mark.parametrize(
    ("source", "size"),
    [("return #ARGV", 1_000_000), ("return #redis.call('RANGE', 4e5) / 2e4", 2)],
    ids=["arguments", "reply"],
)
async def test_script_that_exceeds_a_spare_worker_moves_to_the_first(
    source: str, size: int
) -> None:
    lua = Lua(script_isolation="process")
    try:
        blocking = lua.run("return redis.call('BLOCK')")
        host = lua.host
        large = lua.run(source, *((b"%d" % number).zfill(size) for number in range(20)))
        while not lua.host.restarts and not large.done():
            await asyncio.sleep(0.01)
        host.blocked.pop()(None)
        assert await blocking == b"+OK\r\n"
        assert await large == b":20\r\n"
    finally:
        lua.runtime.close()


async def test_known_exploits_return_a_reply(lua: Lua) -> None:
    """The worker must not even crash."""
    for name, source in EXPLOITS.items():
        assert b"worker process" not in await lua.run(source, BIG), name
        assert await lua.run("return ('a'):upper() .. type(cjson.null)") == b"$9\r\nAuserdata\r\n"


async def test_worker_ignores_sigterm_and_sigint(lua: Lua) -> None:
    """``systemctl restart`` signals every process of the node, possibly while the worker starts."""
    for _ in range(2):
        running = lua.run("return 1")
        process = lua.workers[0].process
        assert process is not None
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGINT)
        assert await running == b":1\r\n"
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())


async def test_worker_killed_during_a_command_is_restarted(lua: Lua) -> None:
    running = lua.run("return redis.call('BLOCK')")
    worker = lua.workers[0]
    while not lua.host.blocked:
        await asyncio.sleep(0.001)
    assert worker.process is not None
    worker.process.kill()
    while worker.process is not None:
        await asyncio.sleep(0.001)
    lua.host.blocked.pop()(None)
    assert (await running).startswith(b"-ERR the worker process exited")
    assert await lua.run("return 2") == b":2\r\n"


async def test_worker_is_reused_after_an_aborted_or_canceled_script(lua: Lua) -> None:
    assert await lua.run("return 1") == b":1\r\n"
    process = lua.workers[0].process
    with pytest.raises(KeyError):
        await lua.run("while true do pcall(redis.pcall, 'CRASH') end")
    assert lua.host.calls == 1 and lua.workers[0].process is process
    lua.run("while true do redis.call('INCR') end")
    running = lua.fiber
    lua.run("return 'waiting'")
    lua.fiber.cancel()
    running.cancel()
    assert await lua.run("return 2") == b":2\r\n"
    assert len(lua.workers) == 1


async def test_worker_assigned_to_a_canceled_script_is_released(lua: Lua) -> None:
    pool = lua.runner._workers
    worker = pool.acquire(list, True)
    lua.run("return 1")
    pool.release(worker)
    lua.fiber.cancel()
    assert await lua.run("return 2") == b":2\r\n"
    assert worker in pool._idle


async def test_idle_worker_exits(lua: Lua, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess_worker, "IDLE_TIMEOUT_S", 0.0)
    assert await lua.run("return 1") == b":1\r\n"
    async with asyncio.timeout(20):
        while lua.workers[0].process is not None:
            await asyncio.sleep(0.01)
    assert await lua.run("return 2") == b":2\r\n"


async def test_pool_limits_the_number_of_workers(lua: Lua, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "NEW_WORKER_DELAY_S", 0.0)
    scripts = [(lua.run("return redis.call('BLOCK')"), lua.host) for _ in range(4)]
    for reply, host in scripts:
        while not host.blocked:
            await asyncio.sleep(0.001)
        host.blocked.pop()(None)
        assert await reply == b"+OK\r\n"
    assert len(lua.workers) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("isolated", [False, True])
async def test_script_memory_is_released(isolated: bool) -> None:
    def resident_mb() -> float:
        process = lua.workers[0].process
        statm = Path(f"/proc/{process.pid if process else 'self'}/statm").read_text()
        return int(statm.split()[1]) * resource.getpagesize() / 2**20

    lua = Lua()
    try:
        await lua.run("return 1", isolated=isolated)
        before = resident_mb()
        source = "local t = {} for i = 1, 1e5 do t[i] = {i, i, i, i, i, i, i, i} end return #t"
        assert await lua.run(source, isolated=isolated) == b":100000\r\n"
        assert resident_mb() < before + 8
    finally:
        lua.runtime.close()


async def test_script_of_200_mb_is_rejected() -> None:
    lua = Lua()
    try:
        reply = await lua.run("local t = {} for i = 1, 200 do t[i] = ('x'):rep(2^20 - i) end")
    finally:
        lua.runtime.close()
    assert b"(67108864 bytes)" in reply and b"max_memory_clients" in reply


async def test_long_script_does_not_block_other_scripts(lua: Lua) -> None:
    long = lua.run("return redis.call('BLOCK')")
    host = lua.host
    first, second = await asyncio.gather(lua.run("return 1"), lua.run("return 2"))
    assert (first, second) == (b":1\r\n", b":2\r\n")
    while not host.blocked:
        await asyncio.sleep(0.001)
    host.blocked.pop()(None)
    assert await long == b"+OK\r\n"


async def test_only_one_script_at_a_time_has_a_large_heap() -> None:
    lua = Lua(script_isolation="process")
    source = "local heap = ('x'):rep(1000):rep(20000) redis.call('BLOCK') return #heap"
    (first, first_host), (second, second_host) = [(lua.run(source), lua.host) for _ in range(2)]
    try:
        while not (second_host.restarts or second_host.blocked):
            await asyncio.sleep(0.01)
        assert await lua.run("return 1") == b":1\r\n"
        assert not second_host.blocked
        for host in (first_host, second_host):
            while not host.blocked:
                await asyncio.sleep(0.01)
            host.blocked.pop()(None)
        assert await first == await second == b":20000000\r\n"
    finally:
        lua.runtime.close()


async def test_finalizer_is_never_called(lua: Lua) -> None:
    source = "getmetatable(newproxy(true)).__gc = function() redis.call('INCR') end"
    assert await lua.run(f"{source} collectgarbage() return redis.call('INCR')") == b":1\r\n"
    await lua.run(source)
    assert await lua.run("collectgarbage() return redis.call('INCR')") == b":1\r\n"


async def test_scripts_fail_while_worker_cannot_start(
    monkeypatch: pytest.MonkeyPatch, lua: Lua
) -> None:
    def fail_to_start(*_arguments: object, **_kwargs: object) -> None:
        raise BlockingIOError("Resource temporarily unavailable")

    with monkeypatch.context() as patched:
        patched.setattr(subprocess, "Popen", fail_to_start)
        for _ in range(2):
            assert b"temporarily unavailable" in await lua.run("return 1")
    assert await lua.run("return 2") == b":2\r\n"


COMPROMISED = r"""
import os
os.write(0, b"\1\0\0\0!")
os.read(0, 4096)
size, message = %r
os.write(0, (size or len(message)).to_bytes(4, "little") + message)
os.read(0, 1)
"""
"""A worker that replies to a request with the given size prefix and message."""


@pytest.mark.parametrize(
    ("size", "message", "reason"),
    [
        (2**28, b"?", b"oversized"),
        (0, b"?\x92\x02\xdd\0\1\0\1" + b"\xc4\0" * (2**16 + 1), b"invalid"),
    ],
    ids=["bytes", "arguments"],
)
async def test_large_query_of_compromised_worker_is_rejected(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, size: int, message: bytes, reason: bytes
) -> None:
    (program := tmp_path / "worker.py").write_text(COMPROMISED % ((size, message),))
    monkeypatch.setattr("raftcache.compat.redis.scripting.lua.__file__", str(program))
    lua = Lua(script_isolation="process")
    try:
        assert (await lua.run("return 1")).startswith(b"-ERR the worker sent an " + reason)
        assert not lua.host.calls
    finally:
        lua.runtime.close()


async def test_worker_startup_failure_reports_cause() -> None:
    outcome = asyncio.get_running_loop().create_future()
    ProcessWorker("/nowhere/lua.py", (), max_s=1.0, max_bytes=1).start(b"", outcome.set_result)
    assert "can't open file" in str(await outcome)


LOCKED = f"""
import runpy, socket, os
program = runpy.run_path({FILE!r})
program["install_sandbox"]()
os.write(1, b"locked ")
"""


@pytest.mark.skipif(sys.platform != "linux", reason="seccomp requires Linux")
@pytest.mark.parametrize(
    "escape", ["open('/etc/hostname')", "socket.socket()", "os.fork()", "os.kill(1, 0)"]
)
def test_seccomp_kills_worker_on_forbidden_syscall(escape: str) -> None:
    """This protects the host even if a script escapes from Lua."""
    completed = subprocess.run(
        [sys.executable, "-I", "-c", LOCKED + escape], capture_output=True, check=False
    )
    assert (completed.stdout, completed.returncode) == (b"locked ", -signal.SIGSYS)


ORPHAN = f"""
import asyncio, os, signal, sys
sys.path.insert(0, {str(Path.cwd())!r})
from tests.support.lua.driver import Lua
from tests.support.lua.hostile import BIG
async def main():
    lua = Lua(script_isolation="process")
    await lua.run("return 1")
    print(lua.workers[0].process.pid, flush=True)
    lua.run("return string.find(ARGV[1], ('a*'):rep(30) .. 'b')", BIG)
    await asyncio.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)
asyncio.run(main())
"""


@pytest.mark.skipif(
    sys.platform != "linux", reason="on other platforms, the worker exits only after its script"
)
def test_worker_exits_with_its_node() -> None:
    """The node is killed while the worker runs an endless script."""
    completed = subprocess.run([sys.executable, "-c", ORPHAN], capture_output=True, check=False)
    pid = int(completed.stdout)
    while Path(f"/proc/{pid}").exists():
        if Path(f"/proc/{pid}/stat").read_text().rsplit(")")[1].split()[0] == "Z":
            break  # a zombie that its new parent has not reaped yet
        os.sched_yield()
