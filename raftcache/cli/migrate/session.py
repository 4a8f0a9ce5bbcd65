"""One run of ``import`` or ``export``: the two sides, signals, progress and the exit status."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import ssl
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

import typer

from raftcache.cli.migrate.command import EXIT_STILL_WRITTEN, Request
from raftcache.cli.status import ask_cluster
from raftcache.tools import http_client
from raftcache.tools.formatting import counted
from raftcache.tools.migrate import rdb_file
from raftcache.tools.migrate.mirror import Key, Mirror, StoppedError, Verdict, shown
from raftcache.tools.migrate.servers import Address, Login, RefusedError, Server, UnreachableError

REDIS_PORT: Final = 6379
ROUND_S: Final = 0.05
"""Pause between two looks at the changes."""
LINES_APART_S: Final = 5.0
"""Without a terminal the progress is shown again after so long."""
EXIT_INTERRUPTED: Final = 130
_SCHEMES: Final = {"redis": False, "rediss": True, "valkey": False, "valkeys": True, "unix": False}
"""Whether each has TLS."""
_OTHERS_LOGIN: Final = "set REDIS_PASSWORD, and REDIS_USERNAME unless that is default"
_OWN_LOGIN: Final = "set RAFTCACHE_PASSWORD, and --user unless that is default"


class Side(NamedTuple):
    """Where a server is, and how to get in."""

    addresses: list[Address]
    login: Login
    database: int | None = None


class Url(NamedTuple):
    """The parts of a Redis URL."""

    address: Address
    tls: bool
    user: str | None
    password: str | None
    database: int | None

    @classmethod
    def of(cls, text: str) -> Url:
        """Parse it. An error does not quote it, since it may have a password."""
        try:
            parts = urlsplit(text)
            tls, options = _SCHEMES[parts.scheme], parse_qs(parts.query, keep_blank_values=True)
            database = options.pop("db", [""])[0]
            if parts.scheme == "unix":
                address = Address(unquote(parts.path), 0)
            else:
                address = Address(parts.hostname or "", parts.port or REDIS_PORT)
                database = database or parts.path.strip("/")
            if address.host and not (options or parts.fragment or "-" in database):
                user, password = (
                    unquote(x) if x else None for x in (parts.username, parts.password)
                )
                return cls(address, tls, user, password, int(database) if database else None)
        except (KeyError, ValueError):
            pass
        raise typer.BadParameter(
            "a URL is like redis://HOST:6379, rediss://HOST:6379/0 or unix:///PATH, without"
            " options; a password with special characters is best put into REDIS_PASSWORD"
        )


def run(request: Request) -> int:
    """Do it; returns the exit status."""
    display = Display()
    gc.set_threshold(100_000)  # replies are many small objects, and have no cycles
    try:
        with contextlib.ExitStack() as stack:
            is_file = request.inward and _is_file(request.other)
            other = None if is_file else _other_side(request)
            own = _own_side(request)
            if other is None:
                display.say(f"Starting a server that reads {request.other}.")
                address = stack.enter_context(rdb_file.served(Path(request.other), request.program))
                other = Side([address], Login())
            sides = (other, own) if request.inward else (own, other)
            return asyncio.run(
                _session(request, *sides, display=display, once=request.once or is_file)
            )
    except (KeyboardInterrupt, asyncio.CancelledError):
        display.say("Interrupted: the target is not compared, and may lack keys.")
        return EXIT_INTERRUPTED
    except StoppedError as error:
        display.say(f"Stopped: {error}.")
        return http_client.EXIT_NO
    except RefusedError as error:
        display.say(f"Refused: {error}.")
        return http_client.EXIT_USAGE
    except (UnreachableError, http_client.UnavailableError) as error:
        display.say(f"Not reached: {error}")
        return http_client.EXIT_UNAVAILABLE


# -- the sides


def _is_file(text: str) -> bool:
    if "://" in text or text.startswith("unix:"):
        return False
    if os.path.isfile(text) and os.access(text, os.R_OK):
        return True
    named = "the source" if "@" in text else text
    raise typer.BadParameter(f"{named} is neither a readable file nor a URL like redis://HOST:6379")


def _other_side(request: Request) -> Side:
    url, (ca, cert, key) = Url.of(request.other), request.tls_files
    context = None
    if url.tls:
        try:
            context = ssl.create_default_context(cafile=ca)
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as redis-cli
            if cert is not None:
                context.load_cert_chain(cert, key)
        except ssl.SSLError as error:
            raise typer.BadParameter(
                f"--redis-cacert, --redis-cert or --redis-key: {error}"
            ) from None
    elif any(request.tls_files):
        raise typer.BadParameter("certificates are for a URL that begins with rediss://")
    user = url.user or os.environ.get("REDIS_USERNAME") or None
    password = url.password or os.environ.get("REDIS_PASSWORD") or os.environ.get("REDISCLI_AUTH")
    return Side([url.address], Login(user, password or None, context, _OTHERS_LOGIN), url.database)


def _own_side(request: Request) -> Side:
    given = [text if "://" in text else f"redis://{text}" for text in request.nodes or ()]
    urls = [*map(Url.of, given or _redis_urls(request))]
    first = urls[0]
    if first.database is not None:
        raise typer.BadParameter("keys keep their database: --to and --from name none")
    user, password = (
        first.user or http_client.user_given(),
        first.password or http_client.password_given(),
    )
    login = Login(user, password, http_client.ssl_context() if first.tls else None, _OWN_LOGIN)
    return Side([url.address for url in urls if url.tls == first.tls], login)


def _redis_urls(request: Request) -> list[str]:
    """The members' Redis URLs. Who has asked with TLS is not sent on without it."""
    asked, status = ask_cluster(http_client.base_urls(request.urls))
    members = sorted(status["members"], key=lambda x: (not x["self"], not x["connected"]))
    scheme, port = ("rediss:", "TLS port") if asked.startswith("https:") else ("redis", "port")
    urls = [url for member in members if (url := member.get("redis_url") or "").startswith(scheme)]
    if not urls:
        flag = _flag_for_nodes(request)
        raise RefusedError(f"the cluster tells of no {port} for Redis clients; name one: {flag}")
    return urls


def _flag_for_nodes(request: Request) -> str:
    return "--to" if request.inward else "--from"


# -- the work


async def _session(request: Request, *sides: Side, display: Display, once: bool) -> int:
    source, target = (Server(side.addresses, side.login, display.say) for side in sides)
    with contextlib.closing(source), contextlib.closing(target):
        own = target if request.inward else source
        for server in (source, target):
            await server.open(raftcache=server is own)
            server.patience_s = request.patience_s
        if not (own.is_raftcache or request.nodes):
            raise RefusedError(
                f"the cluster has a node at {own.name}, but from here that is {own.product};"
                f" name a node with {_flag_for_nodes(request)}"
            )
        origin = request.other if request.inward and _is_file(request.other) else source.name
        display.say(f"From {source.product} ({origin}) to {target.product} ({target.name}).")
        mirror = Mirror(source, target, sides[not request.inward].database, display.say)
        showing = asyncio.create_task(display.follow(mirror))
        try:
            verdict = await _work(request, mirror, display, once=once)
        except StoppedError:
            _name_keys(mirror.left_out, "is left out: ")
            raise
        finally:
            showing.cancel()
            mirror.changes.close()
            display.clear()
    return _report(verdict)


async def _work(request: Request, mirror: Mirror, display: Display, *, once: bool) -> Verdict:
    await mirror.check()
    there = await mirror.target_keys()
    if request.merge:
        await mirror.keep_the_targets_own()
    if request.compare:
        return await mirror.compare()
    if there and not (request.replace or request.merge):
        raise RefusedError(
            f"the target is not empty: it has {counted(there, 'key')}. --replace makes it equal to"
            " the source, also after an earlier attempt; --merge keeps the keys that only it has"
        )
    await mirror.warn_of_memory()
    ending = _on_signals(display, once=once)
    started, progress = time.monotonic(), mirror.progress
    await mirror.copy(empty=not there)
    taken_s, megabytes = time.monotonic() - started, progress.written_bytes / 2**20
    display.say(
        f"Copied {counted(progress.done, 'key')}, {megabytes:,.1f} MB, in {taken_s:,.1f} s:"
        f" {progress.done / taken_s:,.0f} keys/s, {megabytes / taken_s:,.1f} MB/s."
    )
    if mirror.left_out:
        key, reason = next(iter(mirror.left_out.items()))
        count = counted(len(mirror.left_out), "key")
        display.say(f"Left out: {count}, named at the end. The first is {shown(key)}: {reason}")
    if not ending.is_set():
        await mirror.catch_up(wholly=True)
        display.say("Following changes. To switch over, stop the writers and press Ctrl-C.")
    while not ending.is_set():
        await asyncio.sleep(ROUND_S)
        await mirror.catch_up()
        if request.quiet_s is not None and time.monotonic() - mirror.last_write >= request.quiet_s:
            last_write = mirror.last_write
            await mirror.catch_up(wholly=True)
            if mirror.last_write == last_write:
                ending.set()
    verdict = await mirror.finish()
    await mirror.check_evictions()
    return verdict


def _on_signals(display: Display, *, once: bool) -> asyncio.Event:
    """An event that the first SIGINT or SIGTERM sets. One that finds it set ends this task."""
    ending, task = asyncio.Event(), asyncio.current_task()
    assert task is not None

    def on_signal() -> None:
        if ending.is_set():
            task.cancel()
        else:
            display.say("Ending: all is copied and compared first. Ctrl-C again gives that up.")
            ending.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, on_signal)
    if once:
        ending.set()
    return ending


# -- for people


def _name_keys(keys: dict[Key, str], prefix: str = "") -> None:
    for key, text in sorted(keys.items()):
        print(f"{shown(key)} {prefix}{text}")


def _report(verdict: Verdict) -> int:
    _name_keys(verdict.left_out, "is left out: ")
    _name_keys(verdict.different)
    compared = f"{counted(verdict.keys, 'key')} compared"
    if verdict.written:
        print(f"During the comparison {counted(verdict.written, 'key')} changed at the source.")
    if verdict.different or verdict.left_out:
        counts = _counts(verdict.different, "different"), _counts(verdict.left_out, "left out")
        advice = " --replace copies what is different again." if verdict.different else ""
        print(f"Not equal: {', '.join(filter(None, (compared, *counts)))}.{advice}")
        return http_client.EXIT_NO
    if verdict.still_written:
        print(f"The source is still being written: {compared}, but later changes are not copied.")
        return EXIT_STILL_WRITTEN
    print(f"Equal: {compared}.")
    return 0


def _counts(keys: dict[Key, str], what: str) -> str:
    return f"{len(keys):,} {what}" if keys else ""


class Display:
    """Messages and the progress on standard error; in a terminal the progress is one line."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()

    def say(self, text: str) -> None:
        """Show a line that stays."""
        self.clear()
        print(text, file=sys.stderr, flush=True)

    def clear(self) -> None:
        """Remove the line of progress."""
        if self._terminal:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)

    async def follow(self, mirror: Mirror) -> None:
        """Show the progress until this is cancelled."""
        while True:
            await asyncio.sleep(0.25 if self._terminal else LINES_APART_S)
            if self._terminal:
                width = os.get_terminal_size(sys.stderr.fileno()).columns or 80
                line = _progress(mirror)[: width - 1]
                print(f"\r\x1b[K{line}", end="", file=sys.stderr, flush=True)
            else:
                self.say(_progress(mirror))


def _progress(mirror: Mirror) -> str:
    """``Copying: 61,000 of 170,000 keys, about 9 s.`` ``0.2 s behind: 40 keys wait, ...``"""
    progress, (waiting, behind_s) = mirror.progress, mirror.behind()
    if not progress.doing:
        state = f"{behind_s:,.1f} s behind, {waiting:,} waiting" if behind_s else "In step"
        return f"{state}; {counted(progress.changed, 'change')} copied."
    done, total = progress.done, max(progress.done, progress.total)
    left_s = (time.monotonic() - progress.started) * (total - done) / max(1, done)
    about = f", about {left_s:,.0f} s" if done else ""
    behind = f"; {behind_s:,.1f} s behind" if behind_s else ""
    return f"{progress.doing}: {done:,} of {counted(total, 'key')}{about}{behind}."
