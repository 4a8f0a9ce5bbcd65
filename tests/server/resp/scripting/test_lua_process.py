"""The process that runs scripts: whatever they are, they end, and reach nothing."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from msgspec.msgpack import encode

from raftcache.runtime.subprocess_worker import ProcessWorker, WorkerError
from raftcache.server.resp.scripting import scripts

pytestmark = pytest.mark.integration

FILE = str(Path(scripts.__file__).with_name("lua.py"))
STEPS, MEMORY = 2_000_000, 12_000_000
BIG = b"a" * 1_000_000
NO_SUCH_COMMAND = b"-ERR unknown command\r\n"


class Lua:
    """Runs scripts as a node does."""

    def __init__(self) -> None:
        arguments = (str(STEPS), str(MEMORY), "7.2.4")
        self.worker = ProcessWorker(FILE, arguments, max_s=4.0, max_bytes=4 * MEMORY)

    async def run(
        self, source: str, *arguments: bytes, values: Mapping[bytes, bytes] | None = None
    ) -> bytes:
        keys = [*(values or {b"key": b""})]
        request = encode((source.encode(), b"sha", keys, arguments, False, 1, values or {}))
        return await self.worker.run(request, lambda question: NO_SUCH_COMMAND)


@pytest.fixture
async def lua() -> Iterator[Lua]:  # type: ignore[misc]
    made = Lua()
    yield made
    made.worker.close()


@pytest.mark.parametrize(
    "source",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() return f() end f()",
        "local f f = function() pcall(f) pcall(f) end f()",
        "xpcall(function() while true do end end, function() while true do end end)",
        "while true do pcall(redis.call, 'GET', 'x') end",
        "return string.find(ARGV[1], ('a*'):rep(30) .. 'b')",
        "return ARGV[1]:find(('.?'):rep(9e5))",  # overflows the stack of C
        "local s = 'x' while true do s = s .. s end",
        "return string.rep('x', 1e9)",
        "local t = {} while true do t[#t + 1] = {} end",
        "local t = {} while true do t[#t + 1] = select(2, pcall(error, ARGV[1] .. #t)) end",
        "local t = {} for i = 1, 50 do t = {t, t} end return t",
        "local t = {} for i = 1, 50 do t = {t, t} end return cjson.encode(t)",
        "local t = {} for i = 1, 7000 do t[i] = ARGV[1] end return t",
        "local t = {} for i = 1, 7000 do t[i] = ARGV[1] end return redis.call('SET', unpack(t))",
        "local t = {} for i = 1, 7000 do t[i] = ARGV[1] end return table.concat(t)",
        "return cjson.decode('[' .. ('[],'):rep(1e6) .. '1]')",
        "return string.gsub(ARGV[1], '.', ARGV[1])",
        "return setmetatable({}, {__index = function() while true do end end})",
    ],
)
async def test_hostile_scripts_are_stopped(lua: Lua, source: str) -> None:
    """By the steps, memory or time that they may take, and the next one runs."""
    try:
        told = await lua.run(source, BIG)
    except WorkerError as error:
        told = b"!" + str(error).encode()
    assert told.startswith(b"!"), told[:200]
    assert await lua.run("return #ARGV[1]", BIG) == b":1000000\r\n"


async def test_a_signal_to_all_processes_of_a_node_ends_no_script(lua: Lua) -> None:
    """As from ``systemctl restart``, also while the process starts."""
    for _ in range(2):
        running = asyncio.ensure_future(lua.run("return 1"))
        await asyncio.sleep(0)
        assert lua.worker.process is not None
        lua.worker.process.send_signal(signal.SIGTERM)
        lua.worker.process.send_signal(signal.SIGINT)
        assert await running == b":1\r\n"
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())


async def test_deep_and_wide_values_are_an_error_or_a_reply(lua: Lua) -> None:
    told = await lua.run("local t = 1 for i = 1, 500 do t = {t} end return t")
    assert told.endswith(b"-ERR reached lua stack limit\r\n")
    told = await lua.run("local t = 1 for i = 1, 500 do t = {t} end return cjson.encode(t)")
    assert b"excessive nesting" in told
    told = await lua.run("return cjson.decode(('['):rep(100000))")
    assert b"too many nested data structures" in told


HIDDEN = """
io os debug package python require module dofile loadfile load newproxy setfenv getfenv coroutine
collectgarbage print
"""


@pytest.mark.parametrize("name", HIDDEN.split())
async def test_what_could_reach_more_than_the_script_is_not_there(lua: Lua, name: str) -> None:
    assert f"nonexistent global variable '{name}'".encode() in await lua.run(f"return {name}")


async def test_bytecode_is_refused(lua: Lua) -> None:
    """It can reach all memory of the process."""
    assert b"bytecode" in await lua.run("\x1bLua")
    assert b"bytecode" in await lua.run("return select(2, loadstring('\\27Lua'))")
    assert await lua.run("return {string.dump or 0, ('').dump or 0}") == b"*2\r\n:0\r\n:0\r\n"


async def test_nothing_passes_from_one_script_to_the_next(lua: Lua) -> None:
    for change in (
        "rawset(_G, 'left', 1)",
        "rawset(string, 'left', 1)",
        "table.insert(math, 1)",
        "loadstring('left = 1')()",
        "string.left = 1",
        "getmetatable('').__index.left = 1",
        "setmetatable(_G, {})",
        "KEYS[2] = 'left'",
    ):
        await lua.run(change)
        told = await lua.run("return {rawget(_G, 'left') or 0, string.left or 0, #math, #KEYS}")
        assert told == b"*4\r\n:0\r\n:0\r\n:0\r\n:1\r\n", change


async def test_the_next_script_finds_a_new_process_when_one_was_killed(lua: Lua) -> None:
    assert await lua.run("return 1") == b":1\r\n"
    process = lua.worker.process
    assert process is not None
    process.kill()
    while lua.worker.process is process:
        try:
            await lua.run("return 1")
        except WorkerError:
            break
    assert await lua.run("return 2") == b":2\r\n"


async def test_reading_a_key_again_and_again_takes_no_memory(lua: Lua) -> None:
    source = "for i = 1, 20000 do redis.call('GET', KEYS[1]) end return 1"
    assert await lua.run(source, values={b"k" * 1000: b"v"}) == b":1\r\n"


async def test_when_no_process_can_be_started_every_script_fails(
    monkeypatch: pytest.MonkeyPatch, lua: Lua
) -> None:
    def refuse(*_arguments: object, **_more: object) -> None:
        raise BlockingIOError("Resource temporarily unavailable")

    with monkeypatch.context() as patched:
        patched.setattr(subprocess, "Popen", refuse)
        for _ in range(2):
            with pytest.raises(WorkerError, match="temporarily unavailable"):
                await lua.run("return 1")
    assert await lua.run("return 2") == b":2\r\n"


async def test_a_process_that_cannot_start_says_why() -> None:
    worker = ProcessWorker("/nowhere/lua.py", (), max_s=1.0, max_bytes=1)
    with pytest.raises(WorkerError, match="can't open file"):
        await worker.run(b"", bytes)


LOCKED = f"""
import runpy, socket, os
program = runpy.run_path({FILE!r})
program["lock_up"]()
os.write(1, b"locked ")
"""


@pytest.mark.skipif(sys.platform != "linux", reason="seccomp is Linux's")
@pytest.mark.parametrize(
    "escape", ["open('/etc/hostname')", "socket.socket()", "os.fork()", "os.kill(1, 0)"]
)
def test_the_kernel_ends_a_process_that_wants_more(escape: str) -> None:
    """Even if a script breaks out of Lua."""
    done = subprocess.run(
        [sys.executable, "-I", "-c", LOCKED + escape], capture_output=True, check=False
    )
    assert (done.stdout, done.returncode) == (b"locked ", -signal.SIGSYS)


ORPHAN = f"""
import asyncio, os, signal, sys
sys.path.insert(0, {str(Path.cwd())!r})
from tests.server.resp.scripting.test_lua_process import Lua, BIG
async def main():
    lua = Lua()
    await lua.run("return 1")
    print(lua.worker.process.pid, flush=True)
    asyncio.ensure_future(lua.run("return string.find(ARGV[1], ('a*'):rep(30) .. 'b')", BIG))
    await asyncio.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)
asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere it ends after its script")
def test_the_process_ends_with_its_node() -> None:
    """Also when the node is killed while a script runs that would never end."""
    done = subprocess.run([sys.executable, "-c", ORPHAN], capture_output=True, check=False)
    number = int(done.stdout)
    while Path(f"/proc/{number}").exists():
        if Path(f"/proc/{number}/stat").read_text().rsplit(")")[1].split()[0] == "Z":
            break  # whoever adopts it has to look
        os.sched_yield()


ATTACKS = {
    "CVE-2014-5461": "local function f(" + "a, " * 190 + "...) end f()",
    "CVE-2015-4335": "return loadstring(string.dump(function() end))",
    "CVE-2018-11218": "return #cmsgpack.pack(('x'):rep(7000):byte(1, -1))",
    "CVE-2018-11218, unpack": "return cmsgpack.unpack(('\\145'):rep(1e5))",
    "CVE-2018-11219": "return struct.unpack('bc0', '\\255')",
    "CVE-2020-14147": "return struct.pack('>I2147483648', '10')",
    "CVE-2022-0543": "return package.loadlib('liblua5.1.so.0', 'luaopen_io')",
    "CVE-2022-24735": "setmetatable(_G, nil) redis.call = function() end",
    "CVE-2022-24834": "return #cjson.encode(('\\0'):rep(1e4)) + cmsgpack.unpack('\\219\\255\\255')",
    "CVE-2024-31449": "return bit.tohex(65535, -2147483648)",
    "CVE-2024-46981": "getmetatable(newproxy(true)).__gc = function() end",
    "CVE-2025-46817": "return {unpack({1, 2, 3}, -2, 2147483647)}",
    "CVE-2025-46817, lowest": "return {unpack({1, 2, 3}, -2147483648, -2)}",
    "CVE-2025-46817, wrapped": "return {unpack({1, 2, 3}, 2^32, 2^31 - 1)}",
    "CVE-2025-46818": "getmetatable('').__index = function() end",
    "CVE-2025-46818, null": "getmetatable(cjson.null).__gc(cjson.null) return cjson.null.x",
    "CVE-2025-46819": "return loadstring('return [' .. ('='):rep(1e6) .. '[')",
    "CVE-2025-49844": """
        for i = 1, 3000 do
            local chunk = loadstring(('local a = {} '):rep(20) .. 'error(1)', '=' .. ('n'):rep(i))
            assert(select(2, pcall(chunk)):find('^n'))
        end""",
}


@pytest.mark.parametrize("name", ATTACKS)
async def test_published_attacks_end_with_a_reply(lua: Lua, name: str) -> None:
    """The process is not even hurt."""
    await lua.run(ATTACKS[name], BIG)
    process = lua.worker.process
    assert await lua.run("return ('a'):upper() .. type(cjson.null)") == b"$9\r\nAuserdata\r\n"
    assert lua.worker.process is process


COLLECTS_BEFORE_THE_REPLY = """
import runpy, sys
from msgspec.msgpack import encode
Program = runpy.run_path(sys.argv[1])["Program"]
class Collecting(Program):
    def _reply(self, *arguments):
        self._lua.gccollect()
        return super()._reply(*arguments)
source = b"redis.register_function('f', function() return 7 end)"
request = encode((source, b"f", [], [], False, 1, {}, True))
print(Collecting("100000", "1000000", "7.2.4")(request, lambda question: b"").decode().strip())
"""


def test_function_call_survives_a_collection_after_its_coroutine_has_ended() -> None:
    done = subprocess.run(
        [sys.executable, "-c", COLLECTS_BEFORE_THE_REPLY, FILE],
        # glibc overwrites freed memory, so that a use after free crashes.
        env=os.environ
        | {"MALLOC_PERTURB_": "165", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"},
        capture_output=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (0, b":7\n"), done.stderr
