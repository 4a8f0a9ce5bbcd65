"""Tests of history files, the ``check`` command and the HTML report."""

from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.checkers.history import HistoryError, Operation, dump, load, parse
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.report.timeline import render_page

VALID_HISTORY = """\
{"process":0,"op":"set","key":"k","args":[1],"result":null,"start":0,"end":10,"ok":true}
{"process":1,"op":"get","key":"k","args":[],"result":"1","start":20,"end":30,"ok":true}

{"process":1,"op":"incr","key":"k","args":[2],"result":3,"start":40,"end":50,"ok":true}
{"process":2,"op":"set","key":"k","args":["x"],"result":null,"start":45,"end":null,"ok":null}
"""
INVALID_HISTORY = VALID_HISTORY + (
    '{"process":3,"op":"get","key":"k","args":[],"result":"<b>","start":60,"end":70,"ok":true}\n'
)


def write(directory: Path, text: str) -> str:
    path = directory / "history.jsonl"
    path.write_text(text)
    return str(path)


def test_history_file_round_trips_and_accepts_integer_values(tmp_path: Path) -> None:
    history = load(write(tmp_path, VALID_HISTORY))
    assert [x.op for x in history] == ["set", "get", "incr", "set"]
    assert history[0].args == ("1",)
    assert history[3].ok is None and history[3].end is None
    dump(history, tmp_path / "again")
    assert [x.to_json() for x in load(tmp_path / "again")] == [x.to_json() for x in history]


INITIAL_VALUE_HISTORY = """\
{"op":"set","key":"k","args":["ab"],"start":null}
{"process":1,"op":"append","key":"k","args":["ü"],"result":4,"start":5,"end":9,"ok":true}
{"process":1,"op":"get","key":"k","result":"abü","start":10,"end":19,"ok":true}
"""


def test_history_declares_initial_values(tmp_path: Path) -> None:
    history = load(write(tmp_path, INITIAL_VALUE_HISTORY))
    assert check(history).verdict is Verdict.VALID
    assert check(history[1:]).verdict is Verdict.INVALID
    dump(history, tmp_path / "again")
    assert load(tmp_path / "again") == history
    invalid = load(write(tmp_path, INITIAL_VALUE_HISTORY.replace('"abü"', '"ab"')))
    html = render_page("test", check(invalid).invalid_keys)
    assert "append" in html and "initial value" in html


def test_initial_value_must_be_certain_and_have_no_ttl(tmp_path: Path) -> None:
    for change in ('["ab",5]', '["ab"],"ok":null'):
        with pytest.raises(HistoryError, match="must have ok set to true and no TTL"):
            load(write(tmp_path, INITIAL_VALUE_HISTORY.replace('["ab"]', change)))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("op", '"prepend"'),
        ("ok", '"yes"'),
        ("end", "null"),
        ("end", "-1"),
        ("args", "[]"),
        ("args", "[null]"),
        ("args", '["x", true]'),
        ("key", "7"),
        ("start", '"now"'),
    ],
)
def test_invalid_operation_is_rejected_with_line_number(field: str, value: str) -> None:
    fields = {
        "process": "0",
        "op": '"set"',
        "key": '"k"',
        "args": '["x"]',
        "result": "null",
        "start": "0",
        "end": "1",
        "ok": "true",
        field: value,
    }
    line = "{" + ",".join(f'"{name}":{text}' for name, text in fields.items()) + "}"
    with pytest.raises(HistoryError, match="line 5"):
        parse(line, 4)


@pytest.mark.parametrize(
    ("line", "args", "result"),
    [
        ('"op":"cas","args":[null,1.5]', (None, "1.5"), True),
        ('"op":"cas","args":[true,"b"],"result":0', ("true", "b"), False),
        ('"op":"del","result":1', (), True),
        ('"op":"incr","args":[],"result":3', (1,), 3),
        ('"op":"get","result":[1,"a"]', (), '[1, "a"]'),
        ('"op":"set","args":[7],"result":"OK"', ("7",), None),
    ],
)
def test_histories_from_other_harnesses_are_accepted(
    line: str, args: tuple[object, ...], result: object
) -> None:
    found = parse(f'{{"process":0,"key":"k","start":0,"end":1,"ok":true,{line}}}', 0)
    assert (found.args, found.result) == (args, result)


def test_malformed_line_is_rejected() -> None:
    for line in ("{", "[]", '{"process": 1}'):
        with pytest.raises(HistoryError):
            parse(line, 0)


def test_check_exit_status_is_the_verdict(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", write(tmp_path, VALID_HISTORY)]) == 0
    assert "valid: 3 operations" in capsys.readouterr().out
    assert main(["check", write(tmp_path, INVALID_HISTORY)]) == 1
    out = capsys.readouterr().out
    assert 'impossible result on key k: get() returned "<b>"' in out
    assert main(["check", write(tmp_path, "{"), "--seconds", "1"]) == 2
    assert main(["check", str(tmp_path / "missing")]) == 2


def test_html_report_shows_culprit_and_is_self_contained(tmp_path: Path) -> None:
    target = tmp_path / "picture.html"
    assert main(["check", write(tmp_path, INVALID_HISTORY), "--html", str(target)]) == 1
    text = target.read_text()
    assert "class='culprit'" in text
    assert "http" not in text and "<script" not in text and "src=" not in text
    assert "&quot;<b>" not in text and '"<b>' not in text and "&lt;b&gt;" in text


@pytest.mark.parametrize(
    ("read", "flags", "expected"),
    [
        (("get", "k", (), "a "), [], "No violation"),
        (("get", "k", (), None), ["--cycles"], "<b>T2</b>"),
        (("stale", "other", (0,), "b"), [], "class='culprit'"),
    ],
)
def test_html_report_covers_every_checker(
    read: tuple[str, str, tuple[int, ...], str | None],
    flags: list[str],
    expected: str,
    tmp_path: Path,
) -> None:
    history = tmp_path / "history"
    page = tmp_path / "page"
    dump(
        [Operation(0, "append", "k", ("a ",), None, 0, 1, True), Operation(1, *read, 2, 3, True)],
        history,
    )
    main(["check", str(history), "--html", str(page), *flags])
    assert expected in page.read_text()
