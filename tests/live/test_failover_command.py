"""Failovers of real processes, as the clients of the surviving nodes see them."""

from __future__ import annotations

import pytest

from jepsen_like.__main__ import main


@pytest.mark.e2e
def test_failover_is_invisible_on_surviving_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    status = main(["failover", "--faults", "3"])
    output = capsys.readouterr().out
    assert status == 0 and "\n3 faults, " in output, output
