"""Tests for ``users_file`` and redis-py's ACL methods against a real node."""

import asyncio
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, NoPermissionError, ResponseError
from structlog.testing import capture_logs

from raftcache.compat.install import install
from raftcache.config import Member, Settings
from raftcache.node import Node
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError
from raftcache.server.acl.file import watch_users
from raftcache.server.acl.rules import parse_file
from raftcache.server.frontends import FrontEnds
from raftcache.testing.ports import free_ports
from tests.support.docs.pages import blocks
from tests.support.resp.wire import Wire

OK = b"+OK\r\n"
ADMIN = "user admin on >a ~* &* +@all\n"


@asynccontextmanager
async def serving(**overrides: Any) -> AsyncIterator[tuple[int, Wire]]:
    """Start a node with these settings, and yield its RESP port and a connected client."""
    peer, http, resp = (f"127.0.0.1:{port}" for port in free_ports(3))
    member = Member(id="n1", peer=peer, http=http, resp=resp)
    settings = Settings(
        node="n1", members=(member,), memory=True, fixed_membership=True, **overrides
    )
    runtime = AsyncioRuntime()
    port = int(resp.partition(":")[2])
    node = Node(settings, runtime)
    try:
        front_ends = FrontEnds(node, settings, node.metrics, native=node.native)
        install(node, front_ends)
        node.open()
        await node.start()
        await front_ends.start()
        wire = await Wire.open(port)
        yield port, wire
        wire.close()
        await front_ends.close()
    finally:
        node.close()
        runtime.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "users").write_text(f"{ADMIN}\n# an application\nuser app on >b ~a* +@all\n")
    return tmp_path / "users"


async def test_users_file_changes_are_reloaded(file: Path) -> None:
    async with serving(users_file=file, reload_interval=0.02) as (_, app):
        assert await app.line("AUTH app b") == await app.line("SET a 1") == OK
        assert b"users_file" in await app.line("ACL SETUSER app ~*")
        file.write_text(f"{ADMIN}user app on >b ~b* +@all\n")
        async with asyncio.timeout(30):
            while await app.line("SET a 1") == OK:
                await asyncio.sleep(0.01)
        assert await app.line("SET b 1") == OK
        file.write_text(ADMIN)
        assert await app.read_until_closed() == b""


async def test_users_file_invalid_content_changes_nothing(file: Path) -> None:
    async with serving(users_file=file) as (_, admin):
        assert await admin.line("AUTH admin a") == OK
        file.write_text(f"{ADMIN}user new on >sesame +nothing")
        reply = await admin.line("ACL LOAD")
        assert b"users:2: Error in rule '+nothing'" in reply and b"sesame" not in reply
        assert b"app" in await admin.line("ACL USERS")
        with pytest.raises(UnusableFileError, match="users:2"):
            async with serving(users_file=file):
                pass
        file.write_text(f"{ADMIN}user new\n")
        assert await admin.line("ACL LOAD") == OK and b"new" in await admin.line("ACL USERS")


LIMITED = "user default on ~public:* +@all -@dangerous\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("", b"defines no users"),
        ("\n# comment\n", b"defines no users"),
        (ADMIN + LIMITED.removesuffix(" -@dangerous\n"), b"does not end with a newline"),
        (ADMIN, b"no longer defines the user default"),
    ],
)
@pytest.mark.parametrize("settings", [{"password": "sesame"}, {"allow_unauthenticated": True}])
async def test_users_file_reload_rejects_truncated_content(
    file: Path, content: str, reason: bytes, settings: dict[str, Any]
) -> None:
    file.write_text(ADMIN + LIMITED)
    async with serving(users_file=file, **settings) as (_, admin):
        assert await admin.line("AUTH admin a") == OK
        before = await admin.line("ACL LIST")
        file.write_text(content)
        assert reason in await admin.line("ACL LOAD")
        assert await admin.line("ACL LIST") == before


async def test_users_file_reload_disables_an_omitted_default_user(file: Path) -> None:
    file.write_text(ADMIN + LIMITED)
    async with serving(users_file=file) as (_, admin):
        assert await admin.line("AUTH admin a") == OK
        file.write_text(ADMIN)
        assert await admin.line("ACL LOAD") == OK
        assert b"user default off" in await admin.line("ACL LIST")


async def test_users_file_without_users_prevents_startup(file: Path) -> None:
    file.write_text("")
    with pytest.raises(UnusableFileError, match="defines no users"):
        async with serving(users_file=file, password="sesame"):
            pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "before", "after", "accepted"),
    [
        (setting, *case)
        for setting in ("password_file", "secret_file")
        for case in (
            ("first-long-credential\n", "first-long-credential\nsecond-long-creden", False),
            ("first-long-credential", "first-long-creden", False),
            ("first-long-credential", "second-long-credential", True),
            ("first-long-credential\n", "first-long-creden\n", True),
        )
    ],
)
async def test_credential_file_reload_rejects_a_truncated_line(
    tmp_path: Path, setting: str, before: str, after: str, accepted: bool
) -> None:
    (path := tmp_path / setting).write_text(before)
    with capture_logs() as logged:
        async with serving(reload_interval=0.005, **{setting: path}), asyncio.timeout(30):
            (tmp_path / "new").write_text(after)
            (tmp_path / "new").replace(path)
            while not (events := [x["event"] for x in logged if x.get("file") == setting]):
                await asyncio.sleep(0.005)
    assert (events[0] == "file reloaded") == accepted


@pytest.mark.parametrize(
    ("line", "settings", "is_open"),
    [
        ("", {}, False),
        ("", {"allow_unauthenticated": True}, True),
        ("", {"password": "sesame"}, False),
        ("user default on nopass +@all", {}, True),
        ("user default on nopass +@all", {"password": "sesame"}, False),
    ],
)
async def test_users_file_leaves_default_open_only_if_configured(
    file: Path, line: str, settings: dict[str, Any], is_open: bool
) -> None:
    file.write_text(ADMIN + line)
    async with serving(users_file=file, **settings) as (_, client):
        assert (await client.line("PING")).startswith(b"+PONG" if is_open else b"-NOAUTH")
        assert (await client.line("AUTH default sesame") == OK) == bool(line or settings)


def test_users_file_example_in_docs_is_valid() -> None:
    page = "docs/operate/tls.md"
    (example,) = (x.text for x in blocks(page, "text") if x.text.startswith("user "))
    assert parse_file(example.encode(), "shown").keys() == {b"default", b"admin", b"shop"}


@pytest.mark.integration
@pytest.mark.parametrize("protocol", [2, 3])
async def test_redis_py_acl_methods_work(protocol: int) -> None:
    digest = hashlib.sha256(b"other").hexdigest()
    async with serving() as (port, _):
        options: dict[str, Any] = {"port": port, "protocol": protocol, "decode_responses": True}
        admin: Any = Redis(**options)
        assert await admin.acl_setuser(
            "app",
            enabled=True,
            reset=True,
            passwords=["+sesame"],
            hashed_passwords=[f"+{digest}"],
            categories=["+@read"],
            commands=["+set", "-mget"],
            keys=["app:*"],
            channels=["news"],
            selectors=[("+del", "%W~tmp:*")],
        )
        reply = await admin.acl_getuser("app")
        assert reply["enabled"] and reply["passwords"][1] == digest and reply["selectors"]
        assert reply["commands"] == ["+set", "-mget"] and reply["categories"] == ["-@all", "+@read"]
        assert await admin.acl_users() == ["app", "default"] and len(await admin.acl_list()) == 2
        app: Any = Redis(username="app", password="sesame", **options)
        assert await app.set("app:1", 1) and await app.delete("tmp:1") == 0
        with pytest.raises(NoPermissionError):
            await app.get("other")
        (entry,) = await admin.acl_log(1)
        assert entry["object"] == "other" and "app" in str(entry["client-info"])
        assert await admin.acl_log_reset() and await admin.acl_save()
        assert await admin.acl_dryrun("app", "get", "app:1") == "OK"
        assert "get" in await admin.acl_cat("read") and len(await admin.acl_genpass()) == 64
        assert await admin.acl_whoami() == "default" and await admin.acl_help()
        with pytest.raises(ResponseError, match="not configured to use an ACL file"):
            await admin.acl_load()
        assert await admin.acl_deluser("app") == 1
        with pytest.raises(AuthenticationError):
            await admin.auth("sesame", "app")
        await app.aclose()
        await admin.aclose()


@pytest.mark.parametrize(
    "overrides", [{}, {"allow_unauthenticated": True}, {"password": "sesame"}, {"http_bind": None}]
)
async def test_users_file_saved_by_redis_does_not_expose_node(
    overrides: dict[str, Any], tmp_path: Path
) -> None:
    (file := tmp_path / "users.acl").write_text(ADMIN + "user default on nopass ~* &* +@all\n")
    member = Member(id="n1", peer="127.0.0.1:1", http="127.0.0.1:2")
    options = {"users_file": file, "http_bind": "0.0.0.0:2"} | overrides
    settings = Settings(node="n1", members=(member,), memory=True, **options)
    with (
        nullcontext()
        if overrides
        else pytest.raises(UnusableFileError, match="set allow_unauthenticated = true")
    ):
        watch_users(AsyncioRuntime(), settings, print)
