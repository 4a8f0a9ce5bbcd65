"""Keys, values and a server's replies cannot control the terminal."""

import json
import sys

import pytest

from raftcache.cli import keys
from raftcache.cli.health import problems_of
from raftcache.cli.status import print_status
from tests.support.cli.cluster_views import problem, view_of
from tests.support.cli.runner import invoke
from tests.support.cli.stub import StubFactory

HOSTILE = "ü\x1b]0;\x07\x9b\u202e"
ESCAPED = r"ü\x1b]0;\x07\xc2\x9b\xe2\x80\xae"


@pytest.mark.parametrize("terminal", [True, False])
def test_keys_and_values_are_escaped_only_on_terminal(
    terminal: bool,
    stub: StubFactory,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    text = HOSTILE + "\\\n"
    keys.get("k", url=[stub(200, text.encode(), ETag='"1"').url])
    assert capsys.readouterr().out == (ESCAPED + "\\\n" if terminal else text)
    page = {"keys": [text], "keys_base64": [], "entries": [{"key": text}], "cursor": None}
    urls = [stub(200, json.dumps(page).encode()).url]
    keys.keys(url=urls)
    assert capsys.readouterr().out == (ESCAPED + r"\\\x0a" if terminal else text) + "\n"
    keys.keys(values=True, url=urls)
    line = capsys.readouterr().out.strip()
    assert line.isprintable() and json.loads(line) == {"key": text}


@pytest.mark.parametrize("command", ["get k", "top", "status", "remove-node n1"])
def test_server_error_is_escaped(command: str, stub: StubFactory) -> None:
    body = json.dumps({"type": "urn:raftcache:problem:other", "detail": HOSTILE}).encode()
    assert ESCAPED in invoke(*command.split(), "--url", stub(400, body).url).stderr


def test_status_escapes_cells_and_messages(capsys: pytest.CaptureFixture[str]) -> None:
    view = view_of("n1", problems=[problem(HOSTILE, message=HOSTILE, remedy=HOSTILE)])
    view["members"][0]["release"] = HOSTILE
    views = {"n1": view, "n2": None, "n3": None}
    print_status(view, views, problems_of(view, views, {"n2": OSError(HOSTILE + "\ud800")}))
    assert capsys.readouterr().out.count(ESCAPED) == 5


@pytest.mark.parametrize(
    "arguments",
    ["set k @{}", "{}", "--{} get", "get --{}", "get k {}", "serve --check --config {}"],
)
def test_usage_error_is_escaped(arguments: str) -> None:
    result = invoke(*arguments.format(HOSTILE).split())
    assert result.exit_code == 2
    assert r"ü\x1b]0;" in result.stderr
    assert result.stderr.replace("\n", "").isprintable()
