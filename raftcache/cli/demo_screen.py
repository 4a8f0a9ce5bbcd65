"""The output and the keys of a running ``demo``."""

import asyncio
import contextlib
import os
import select
import signal
import termios
import tty
from collections import deque
from collections.abc import Iterator
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raftcache.cli import signals
from raftcache.common.terminal import echo, printable
from raftcache.testing.local_cluster import LocalCluster, NodeProcess
from raftcache.tools.formatting import pluralize
from raftcache.tools.tally import Member, Observer, PlainOutput, timestamped

REFRESH_INTERVAL_S: Final = 0.2
SHOWN_EVENTS: Final = 4
_DELIBERATE_EXITS: Final = (0, -signal.SIGKILL, -signal.SIGTERM)
_STYLES: Final = {"ready": "green", "down": "bold red", "unreachable": "bold red"}


def run(cluster: LocalCluster, *, workload: bool) -> int:
    """Show the cluster. Return the signal that has ended the demo. The key q counts as SIGINT."""
    screen = _Screen(cluster, workload=workload)
    # An exception from a signal handler would not get past the event loop.
    signals.on_interrupt(screen.on_signal)
    signal.signal(signal.SIGQUIT, screen.on_signal)
    return asyncio.run(screen.run())


def _owns_terminal() -> bool:
    """Return whether input and output are terminals, and this process is in the foreground."""
    try:
        return os.isatty(1) and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


class _Screen:
    def __init__(self, cluster: LocalCluster, *, workload: bool) -> None:
        self._cluster = cluster
        self._workload = workload
        self._observer = Observer(cluster.urls, cluster.context, self._report)
        self._console = Console(highlight=False)
        self._plain = PlainOutput()
        self._live: Live | None = None
        self._events = deque[str](maxlen=SHOWN_EVENTS)
        self._signals: list[int] = []
        self._exited: list[NodeProcess] = []
        """The processes whose exit has been reported."""
        self._paused: NodeProcess | None = None

    def on_signal(self, signum: int, _frame: object) -> None:
        self._signals.append(signum)

    async def run(self) -> int:
        observing = asyncio.create_task(self._observer.run(workload=self._workload))
        try:
            while not self._signals:
                await self._show(observing)
            return self._signals[0]
        finally:
            observing.cancel()
            if self._paused is not None:
                self._paused.process.send_signal(signal.SIGCONT)
            tally = self._observer.tally
            self._cluster.keep_directory |= bool(tally.lost or tally.stale)
            if self._workload:
                echo(tally)

    async def _show(self, observing: asyncio.Task[None]) -> None:
        """Run until a signal arrives, or the process moves to the foreground or background."""
        reads_keys = _owns_terminal()
        with self._terminal() if reads_keys else contextlib.nullcontext():
            if self._live is None:
                self._console.print(self._nodes(), width=200, crop=False)
                echo(self._help() if reads_keys else "Press Ctrl-C to stop the cluster.")
            while not self._signals and reads_keys == _owns_terminal():
                if reads_keys and select.select([0], [], [], 0)[0]:
                    self._on_input(os.read(0, 64))
                self._report_exits()
                if self._live is not None:
                    self._live.update(self._render(), refresh=True)
                elif self._workload:
                    self._plain.update(self._observer.tally)
                await asyncio.sleep(REFRESH_INTERVAL_S)
                if observing.done():
                    observing.result()

    @contextlib.contextmanager
    def _terminal(self) -> Iterator[None]:
        """Read single keys, and redraw the output if the terminal can."""
        original = termios.tcgetattr(0)
        modes = termios.tcgetattr(0)
        modes[tty.LFLAG] &= ~(termios.ECHO | termios.ICANON)
        modes[tty.CC][termios.VMIN] = 1
        # Ctrl-Z would stop make at once, so the shell would get the terminal before it is restored.
        modes[tty.CC][termios.VSUSP] = os.fpathconf(0, "PC_VDISABLE")
        try:
            termios.tcsetattr(0, termios.TCSAFLUSH, modes)
            if self._console.is_interactive:
                self._live = Live(console=self._console, auto_refresh=False, transient=True)
            with self._live or contextlib.nullcontext():
                yield
        finally:
            self._live = None
            if _owns_terminal():  # otherwise it is closed, or the shell has set its own modes
                termios.tcsetattr(0, termios.TCSAFLUSH, original)

    def _report(self, event: str) -> None:
        if self._live is None:
            self._plain.report(event)
        else:
            self._events.append(printable(timestamped(event.partition("\n")[0])))

    def _report_exits(self) -> None:
        for node in self._cluster.nodes:
            if node.exit_reason is not None and node not in self._exited:
                self._exited.append(node)
                self._cluster.keep_directory |= node.process.returncode not in _DELIBERATE_EXITS
                self._report(node.describe_exit())

    # -- keys

    def _on_input(self, data: bytes) -> None:
        # An escape sequence, as from a function key, contains digits.
        for key in data.partition(b"\x1b")[0].decode(errors="ignore").lower():
            if key == "q":
                self._signals.append(signal.SIGINT)
            elif key == "p":
                self._pause_or_resume()
            elif f"n{key}" in self._cluster.names:
                self._kill_or_restart(self._cluster.names.index(f"n{key}"))

    def _kill_or_restart(self, index: int) -> None:
        node = self._cluster.nodes[index]
        if node.exit_reason is None:
            node.process.kill()
            node.process.wait()
            self._report_exits()
        else:
            self._cluster.restart(index)
            self._report(f"{node.id} restarted with PID {self._cluster.pids[index]}")

    def _pause_or_resume(self) -> None:
        paused, self._paused = self._paused, None
        leaders = [x for x in self._cluster.nodes if not x.exit_reason and self._member(x).leads]
        if paused is not None and paused.exit_reason is None:
            paused.process.send_signal(signal.SIGCONT)
            self._report(f"{paused.id} has resumed")
        elif leaders:
            self._paused = max(leaders, key=lambda node: len(self._member(node).leads))
            self._paused.process.send_signal(signal.SIGSTOP)
            self._report(f"{self._paused.id} is paused")
        else:
            self._report("No node of the demo is a leader")

    # -- rendering

    def _member(self, node: NodeProcess) -> Member:
        return self._observer.members.get(node.id) or Member(node.url)

    def _help(self) -> str:
        count = min(len(self._cluster.nodes), 9)
        digits = f"1-{count}" if count > 1 else "1"
        return f"Keys: {digits} kill or restart a node, p pause or resume the leader, q quit"

    def _render(self) -> Group:
        parts: list[RenderableType] = [""]
        if self._workload:
            tally = self._observer.tally
            style = "bold red" if tally.lost or tally.stale else "bold green"
            parts += Text(str(tally), style), ""
        events = [Text(each, no_wrap=True, overflow="ellipsis") for each in self._events]
        if events:
            events[-1].no_wrap = False
        return Group(*parts, self._nodes(), "", Text(self._help(), "bold"), *events)

    def _nodes(self) -> Table:
        """Return the table of nodes. Only a table that is redrawn has their states."""
        table = Table("NODE", "HTTP", "REDIS", "MEMCACHED", "PID", box=None, padding=(0, 1, 0, 0))
        own = {node.id: node for node in self._cluster.nodes}
        if self._live is not None:
            table.add_column("STATE", min_width=len("unreachable"))
            table.add_column("LEADS")
        for name in own | self._observer.members:
            node = own.get(name)
            member = self._member(node) if node else self._observer.members[name]
            state = member.state
            leads = len(member.leads)
            cells = ["", "", ""]
            if node is not None:
                pid = "" if node.exit_reason else str(node.process.pid)
                cells = [node.resp.rpartition(":")[2], node.memcached.rpartition(":")[2], pid]
                if node is self._paused and pid:
                    state = "paused"
                    leads = 0
                elif state == "unreachable" and not pid:
                    state = "down"
            status = (
                Text(state, _STYLES.get(state, "yellow")),
                pluralize(leads, "group") if leads else "",
            )
            table.add_row(name, member.url, *cells, *(status if self._live else ()))
        return table
