"""Failovers of real processes, as the clients of the surviving nodes see them."""

import pytest

from jepsen_like.__main__ import main
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.resp import Error
from jepsen_like.workloads.counters import reports_unknown


@pytest.mark.e2e
def test_failover_is_invisible_on_surviving_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    status = main(["failover", "--faults", "3"])
    output = capsys.readouterr().out
    assert status == 0 and "\n3 faults, " in output, output


def test_failover_requires_a_fault(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["failover", "--faults", "0"]) == 2
    assert "--faults must be positive" in capsys.readouterr().err


@pytest.mark.parametrize(
    "reply",
    [
        [1, Error(b"UNCERTAIN outcome")],
        Response(504, {}, b""),
        Response(200, {}, b'{"results":[{"code":200},{"code":504}]}'),
        (b"SERVER_ERROR outcome unknown: reason",),
    ],
)
def test_unknown_outcome_is_recognized_in_every_protocol(reply: object) -> None:
    assert reports_unknown(reply)
