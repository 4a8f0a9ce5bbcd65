"""An interactive shell on an emulated terminal of 80 columns and 24 lines."""

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.cli.runner import clean_environment
from tests.support.programs import program
from tests.support.waiting import wait_until

COLUMNS = 80
LINES = 24


class Screen:
    def __init__(self) -> None:
        self._command = [program("tmux", "tmux"), "-f", os.devnull, "-L", os.urandom(4).hex()]

    def tmux(self, *arguments: str) -> str:
        environment = clean_environment() | {"PS1": "$ ", "HISTFILE": "", "TMUX_TMPDIR": "/tmp"}
        return subprocess.check_output([*self._command, *arguments], env=environment, text=True)

    def press(self, *keys: str) -> None:
        """Send text, or keys by name, such as ``Enter`` and ``C-c``."""
        self.tmux("send-keys", *keys)

    @property
    def text(self) -> str:
        return self.tmux("capture-pane", "-p")

    def until(self, pattern: str) -> re.Match[str]:
        """Wait until the screen matches ``pattern``, in which ``^`` and ``$`` refer to lines."""
        found: list[re.Match[str]] = []

        def is_shown() -> bool:
            found.extend(re.finditer(pattern, self.text, re.MULTILINE))
            return bool(found)

        try:
            wait_until(is_shown, f"the screen shows {pattern}")
        except AssertionError as error:
            error.add_note(self.text)
            raise
        return found[-1]


@contextlib.contextmanager
def shell(directory: Path) -> Iterator[Screen]:
    """Run Bash in ``directory``, and hang up on exit."""
    screen = Screen()
    setup = f"start ; set -g status off ; new -d -x {COLUMNS} -y {LINES}"
    screen.tmux(*setup.split(), "-c", str(directory), "bash", "--norc")
    try:
        screen.until(r"^\$$")
        yield screen
    finally:
        screen.tmux("kill-server")
