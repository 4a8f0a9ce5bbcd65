"""Execution of ``import`` and ``export``: endpoints, signals, progress and exit status."""

import asyncio
import contextlib
import gc
import os
import signal
import ssl
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

import typer

from raftcache.common.credential_format import first_credential
from raftcache.common.terminal import echo, printable
from raftcache.compat.redis.migrate import rdb_file
from raftcache.compat.redis.migrate.mirror import (
    ComparisonResult,
    Key,
    MigrationAbortedError,
    Mirror,
    format_key,
)
from raftcache.compat.redis.migrate.servers import (
    MigrationError,
    RedisAddress,
    RedisServer,
    ServerCredentials,
    UnreachableError,
)
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_FAILURE, EXIT_UNAVAILABLE, EXIT_USAGE
from raftcache.tools.event_loop import run_interruptible
from raftcache.tools.formatting import pluralize

REDIS_PORT: Final = 6379
ROUND_INTERVAL_S: Final = 0.05
"""Pause between checks for changes on the source."""
LOG_INTERVAL_S: Final = 5.0
"""Interval between progress lines if the output is not a terminal."""
EXIT_SOURCE_CHANGING: Final = 4
"""The source was still receiving writes, so the target may be missing the latest changes."""
EXIT_INTERRUPTED: Final = 130
_SCHEMES: Final = {"redis": False, "rediss": True, "valkey": False, "valkeys": True, "unix": False}
"""Supported URL schemes, and whether each uses TLS."""
_REDIS_AUTH_HINT: Final = "set REDIS_PASSWORD, and REDIS_USERNAME for a non-default user"
_RAFTCACHE_AUTH_HINT: Final = "set RAFTCACHE_PASSWORD, and --user for a non-default user"


@dataclass(frozen=True, slots=True)
class MigrationOptions:
    is_import: bool
    """Whether raftcache is the target."""
    external: str
    """URL of the external server, or the path of an RDB file."""
    nodes: list[str] | None
    """Redis URLs of raftcache nodes, or None to discover them from ``urls``."""
    urls: list[str] | None
    once: bool
    idle_s: float | None
    replace: bool
    merge: bool
    compare: bool
    retry_timeout_s: float
    tls_files: tuple[Path | None, Path | None, Path | None]
    """CA file, certificate and private key for the external server."""
    program: str | None = None


class MigrationEndpoint(NamedTuple):
    addresses: list[RedisAddress]
    login: ServerCredentials
    database: int | None = None


class RedisUrl(NamedTuple):
    address: RedisAddress
    tls: bool
    user: str | None
    password: str | None
    database: int | None

    @classmethod
    def parse(cls, text: str) -> RedisUrl:
        """Parse a Redis URL. Errors do not quote the URL, because it may contain a password."""
        try:
            parts = urlsplit(text)
            tls = _SCHEMES[parts.scheme]
            options = parse_qs(parts.query, keep_blank_values=True)
            database = options.pop("db", [""])[0]
            if parts.scheme == "unix":
                address = RedisAddress(unquote(parts.path), 0)
            else:
                address = RedisAddress(parts.hostname or "", parts.port or REDIS_PORT)
                database = database or parts.path.strip("/")
            if address.host and not (options or parts.fragment or "-" in database):
                user, password = (
                    first_credential(unquote(x or "", errors="surrogateescape"))
                    for x in (parts.username, parts.password)
                )
                return cls(address, tls, user, password, int(database) if database else None)
        except KeyError, ValueError:
            pass
        raise typer.BadParameter(
            "invalid URL: expected redis://HOST:6379, rediss://HOST:6379/0 or unix:///PATH,"
            " without options. If the password contains special characters, set REDIS_PASSWORD"
            " instead"
        )


def run(migration: MigrationOptions) -> int:
    """Run the migration and return the exit status."""
    if migration.replace and (migration.merge or migration.compare):
        raise typer.BadParameter("--replace cannot be combined with --merge or --compare")
    display = Display()
    gc.set_threshold(100_000)  # replies create many small objects but no cycles
    try:
        with contextlib.ExitStack() as stack:
            is_file = migration.is_import and _is_file(migration.external)
            external = None if is_file else _external_endpoint(migration)
            cluster = _cluster_endpoint(migration)
            if external is None:
                display.log(f"Starting a temporary server to load {migration.external}.")
                address = stack.enter_context(
                    rdb_file.serve_rdb(Path(migration.external), migration.program)
                )
                external = MigrationEndpoint([address], ServerCredentials())
            endpoints = (external, cluster) if migration.is_import else (cluster, external)
            return run_interruptible(
                _run_session(migration, *endpoints, display=display, once=migration.once or is_file)
            )
    except KeyboardInterrupt, asyncio.CancelledError:
        display.log("Interrupted. The target was not verified and may be missing keys.")
        return EXIT_INTERRUPTED
    except MigrationAbortedError as error:
        display.log(f"Aborted: {error}.")
        return EXIT_FAILURE
    except MigrationError as error:
        display.log(f"Error: {error}.")
        return EXIT_USAGE
    except (UnreachableError, http_client.UnavailableError) as error:
        display.log(f"Connection failed: {error}")
        return EXIT_UNAVAILABLE


# -- endpoints


def _is_file(text: str) -> bool:
    if "://" in text or text.startswith("unix:"):
        return False
    if os.path.isfile(text) and os.access(text, os.R_OK):
        return True
    if os.path.isdir(text):
        rdb_file.check_kind(Path(text))
    label = "the source" if "@" in text else text
    raise typer.BadParameter(
        f"{label} is neither a readable file nor a URL such as redis://HOST:6379"
    )


def _external_endpoint(migration: MigrationOptions) -> MigrationEndpoint:
    url = RedisUrl.parse(migration.external)
    ca, cert, key = migration.tls_files
    context = None
    if url.tls:
        try:
            context = ssl.create_default_context(cafile=ca)
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # like redis-cli
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            if cert is not None:
                context.load_cert_chain(cert, key)
        except ssl.SSLError as error:
            raise typer.BadParameter(
                f"invalid --redis-cacert, --redis-cert or --redis-key: {error}"
            ) from None
    elif any(migration.tls_files):
        raise typer.BadParameter(
            "--redis-cacert, --redis-cert and --redis-key require a rediss:// URL"
        )
    user = url.user or first_credential(os.environ.get("REDIS_USERNAME"))
    password = url.password or os.environ.get("REDIS_PASSWORD") or os.environ.get("REDISCLI_AUTH")
    return MigrationEndpoint(
        [url.address],
        ServerCredentials(user, first_credential(password), context, _REDIS_AUTH_HINT),
        url.database,
    )


def _cluster_endpoint(migration: MigrationOptions) -> MigrationEndpoint:
    explicit = [text if "://" in text else f"redis://{text}" for text in migration.nodes or ()]
    urls = [*map(RedisUrl.parse, explicit or _redis_urls(migration))]
    first = urls[0]
    if first.database is not None:
        raise typer.BadParameter(
            "--to and --from must not include a database number; keys are copied to the same"
            " database"
        )
    user = first.user or http_client.configured_user()
    password = first.password or http_client.configured_password()
    login = ServerCredentials(
        user, password, http_client.ssl_context() if first.tls else None, _RAFTCACHE_AUTH_HINT
    )
    return MigrationEndpoint([url.address for url in urls if url.tls == first.tls], login)


def _redis_urls(migration: MigrationOptions) -> list[str]:
    """Return the members' Redis URLs: only those with TLS if the status was fetched over HTTPS."""
    queried_url, status = http_client.fetch_cluster_status(http_client.base_urls(migration.urls))
    members = sorted(status["members"], key=lambda x: (not x["self"], not x["connected"]))
    scheme, port = (
        ("rediss:", "TLS port") if queried_url.startswith("https:") else ("redis", "port")
    )
    urls = [url for member in members if (url := member.get("redis_url") or "").startswith(scheme)]
    if not urls:
        flag = _flag_for_nodes(migration)
        raise MigrationError(
            f"the cluster advertises no {port} for Redis clients; specify one with {flag}"
        )
    return urls


def _flag_for_nodes(migration: MigrationOptions) -> str:
    return "--to" if migration.is_import else "--from"


# -- migration


async def _run_session(
    migration: MigrationOptions, *endpoints: MigrationEndpoint, display: Display, once: bool
) -> int:
    source, target = (
        RedisServer(endpoint.addresses, endpoint.login, display.log) for endpoint in endpoints
    )
    with contextlib.closing(source), contextlib.closing(target):
        cluster = target if migration.is_import else source
        for server in (source, target):
            await server.open(raftcache=server is cluster)
            server.retry_timeout_s = migration.retry_timeout_s
        if not (cluster.is_raftcache or migration.nodes):
            raise MigrationError(
                f"the cluster advertises a node at {cluster.name}, but that address leads to"
                f" {cluster.product}; specify a node with {_flag_for_nodes(migration)}"
            )
        origin = (
            migration.external
            if migration.is_import and _is_file(migration.external)
            else source.name
        )
        display.log(
            f"Source: {source.product} ({origin}). Target: {target.product} ({target.name})."
        )
        mirror = Mirror(source, target, endpoints[not migration.is_import].database, display.log)
        progress_task = asyncio.create_task(display.show_progress(mirror))
        try:
            result = await _migrate(migration, mirror, display, once=once)
        except MigrationAbortedError:
            _print_keys(mirror.skipped, "was skipped: ")
            raise
        finally:
            progress_task.cancel()
            mirror.changes.close()
            display.clear()
    return _report(result)


async def _migrate(
    migration: MigrationOptions, mirror: Mirror, display: Display, *, once: bool
) -> ComparisonResult:
    await mirror.check()
    existing_keys = await mirror.count_target_keys()
    if migration.merge:
        await mirror.preserve_target_keys()
    if migration.compare:
        return await mirror.compare()
    if existing_keys and not (migration.replace or migration.merge):
        raise MigrationError(
            f"the target is not empty: it contains {pluralize(existing_keys, 'key')}. Use"
            " --replace to make it match the source (for example, after an earlier attempt), or"
            " --merge to keep keys that exist only on the target"
        )
    await mirror.warn_if_target_too_small()
    finishing = _install_signal_handlers(display, once=once)
    started = time.monotonic()
    progress = mirror.progress
    await mirror.copy(empty=not existing_keys)
    elapsed_s = time.monotonic() - started
    megabytes = progress.written_bytes / 2**20
    display.log(
        f"Copied {pluralize(progress.done, 'key')} ({megabytes:,.1f} MB) in {elapsed_s:,.1f} s:"
        f" {progress.done / elapsed_s:,.0f} keys/s, {megabytes / elapsed_s:,.1f} MB/s."
    )
    if mirror.skipped:
        key, reason = next(iter(mirror.skipped.items()))
        count = pluralize(len(mirror.skipped), "item")
        display.log(
            f"Skipped {count} (listed at the end). The first is {format_key(key)}: {reason}"
        )
    if not finishing.is_set():
        await mirror.catch_up(force=True)
        display.log(
            "Following changes on the source and copying them. To cut over, stop all writers and"
            " press Ctrl-C."
        )
    while not finishing.is_set():
        await asyncio.sleep(ROUND_INTERVAL_S)
        await mirror.catch_up()
        if (
            migration.idle_s is not None
            and time.monotonic() - mirror.last_write >= migration.idle_s
        ):
            last_write = mirror.last_write
            await mirror.catch_up(force=True)
            if mirror.last_write == last_write:
                finishing.set()
    result = await mirror.finish()
    await mirror.check_evictions()
    return result


def _install_signal_handlers(display: Display, *, once: bool) -> asyncio.Event:
    """Return an event that the first SIGINT or SIGTERM sets, or that is already set if ``once``.

    A signal that arrives when the event is set cancels the calling task.
    """
    finishing = asyncio.Event()
    task = asyncio.current_task()
    assert task is not None

    def on_signal() -> None:
        if finishing.is_set():
            task.cancel()
        else:
            display.log(
                "Finishing: copying final changes and verifying. Press Ctrl-C again to abort."
            )
            finishing.set()

    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, on_signal)
    if once:
        finishing.set()
    return finishing


# -- output


def _print_keys(keys: dict[Key, str], prefix: str = "") -> None:
    for key, text in sorted(keys.items()):
        echo(f"{format_key(key)} {prefix}{text}")


def _report(result: ComparisonResult) -> int:
    _print_keys(result.skipped, "was skipped: ")
    _print_keys(result.different)
    compared = f"{pluralize(result.keys, 'key')} compared"
    if result.written:
        print(f"{pluralize(result.written, 'key')} changed on the source during the comparison.")
    if result.different or result.skipped:
        counts = (
            _format_count(result.different, "different"),
            _format_count(result.skipped, "skipped"),
        )
        hint = " Run again with --replace to copy the differing keys." if result.different else ""
        print(f"Verification failed: {', '.join(filter(None, (compared, *counts)))}.{hint}")
        return EXIT_FAILURE
    if result.source_still_changing:
        print(
            f"The source is still receiving writes: {compared}, but later changes were not copied."
        )
        return EXIT_SOURCE_CHANGING
    print(f"Verification passed: {compared}.")
    return 0


def _format_count(keys: dict[Key, str], label: str) -> str:
    return f"{len(keys):,} {label}" if keys else ""


class Display:
    """Messages and progress on standard error. A terminal's progress line is updated in place."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()

    def log(self, text: str) -> None:
        """Print a line that later progress updates do not overwrite."""
        self.clear()
        echo(text, err=True)

    def clear(self) -> None:
        if self._terminal:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)

    async def show_progress(self, mirror: Mirror) -> None:
        """Display the progress periodically until canceled."""
        while True:
            await asyncio.sleep(0.25 if self._terminal else LOG_INTERVAL_S)
            if self._terminal:
                width = os.get_terminal_size(sys.stderr.fileno()).columns or 80
                line = printable(_format_progress(mirror))[: width - 1]
                print(f"\r\x1b[K{line}", end="", file=sys.stderr, flush=True)
            else:
                self.log(_format_progress(mirror))


def _format_progress(mirror: Mirror) -> str:
    """Format a progress line, such as ``Copying: 61,000 of 170,000 keys, about 9 s.``"""
    progress = mirror.progress
    pending, behind_s = mirror.lag()
    if not progress.phase:
        if not progress.is_copied:
            return "Examining the source and the target."
        state = f"{behind_s:,.1f} s behind, {pending:,} pending" if behind_s else "In sync"
        return f"{state}; {pluralize(progress.changed, 'change')} copied."
    done = progress.done
    total = max(progress.done, progress.total)
    remaining_s = (time.monotonic() - progress.started) * (total - done) / max(1, done)
    eta = f", about {remaining_s:,.0f} s" if done else ""
    behind = f"; {behind_s:,.1f} s behind" if behind_s else ""
    return f"{progress.phase}: {done:,} of {pluralize(total, 'key')}{eta}{behind}."
