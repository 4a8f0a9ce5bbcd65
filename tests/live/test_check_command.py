"""Tests of ``python -m jepsen_like check DIR``."""

import json
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.clients.keys import KeyKind


def line(key: str, op: str, args: list[str], result: str | None, start_ms: int) -> str:
    times = {"start": start_ms * 1_000_000, "end": start_ms * 1_000_000 + 1}
    fields = {"process": 1, "op": op, "key": key, "args": args, "result": result, "ok": True}
    return json.dumps(fields | times) + "\n"


GOOD = [line("r1", "set", ["a"], None, 1), line("r1", "get", [], "a", 2)]
BAD = [line("r2", "set", ["a"], None, 1), line("r2", "get", [], "b", 2)]
EVICTABLE_KEY = f"{KeyKind.EVICTABLE.prefix}1"
EVICTED = [line(EVICTABLE_KEY, "set", ["a"], None, 1), line(EVICTABLE_KEY, "get", [], None, 2)]


def check_run(tmp_path: Path, *lines: str, system: str = "local") -> int:
    (tmp_path / "history.jsonl").write_text("".join(lines))
    (tmp_path / "verdict.json").write_text(json.dumps({"system": system}))
    return main(["check", str(tmp_path), "--jobs", "1"])


def test_check_run_uses_tolerance_of_system(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert check_run(tmp_path, *GOOD, *EVICTED) == 0
    assert (
        capsys.readouterr().out == "valid: 4 operations, 2 keys: 2 valid, 0 invalid, 0 undecided\n"
    )
    assert check_run(tmp_path, *GOOD, *BAD) == 1
    output = capsys.readouterr().out
    assert "NOT LINEARIZABLE: impossible result on key r2" in output
    assert "invalid: 4 operations, 2 keys: 1 valid, 1 invalid, 0 undecided\n" in output


def test_check_run_reports_slow_key_as_undecided(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The history has many increments of unknown outcome and a value that no subset produces."""
    unknown = [
        json.dumps(
            {"process": i, "op": "incr", "key": "n1", "args": [2 * 3**i], "result": None}
            | {"start": 0, "end": None, "ok": None}
        )
        + "\n"
        for i in range(18)
    ]
    (tmp_path / "history.jsonl").write_text(
        "".join([*unknown, line("n1", "get", [], "1", 5), *GOOD])
    )
    (tmp_path / "verdict.json").write_text('{"system": "local"}')
    assert main(["check", str(tmp_path), "--jobs", "1", "--key-seconds", "0"]) == 2
    assert "undecided (the check did not finish): key n1, 19 operations" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("verdict", "history"),
    [
        (None, None),
        ("{}", ""),
        ('{"system": "nobody"}', ""),
        ("[]", ""),
        ('{"system": "local"}', "".join(GOOD)[:-20]),
    ],
)
def test_check_rejects_directory_without_valid_run(
    tmp_path: Path,
    verdict: str | None,
    history: str | None,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for name, text in (("verdict.json", verdict), ("history.jsonl", history)):
        if text is not None:
            (tmp_path / name).write_text(text)
    assert main(["check", str(tmp_path), "--jobs", "1"]) == 2
    assert capsys.readouterr().err.lstrip("\r").startswith(f"jepsen_like check: {tmp_path}")


@pytest.mark.parametrize("history", ["", GOOD[0].replace("true", "false")])
def test_check_without_completed_operation_is_undecided(history: str, tmp_path: Path) -> None:
    assert check_run(tmp_path, history) == 2
    for flags in [], ["--cycles"]:
        assert main(["check", str(tmp_path / "history.jsonl"), *flags]) == 2


def test_check_rejects_file_option_for_run_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["check", str(tmp_path), "--cycles"])
    assert "--cycles cannot be used with a directory" in capsys.readouterr().err
