"""A live run that compares the monitoring with the fault that it injects.

It is a program, because a full disk needs a mount namespace. Its arguments are a directory and a
row of the table of lasting faults.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.live.lasting_command import FAULTS, TIMEOUT_S, WORKLOADS, FullCluster, LastingRun
from jepsen_like.live.verdict.outcome import RunPlan
from tests.support.deploy.monitoring import call_api, prometheus

ROLLING_RESTART = "rolling-restart"
SLOW_DISK = "slow-disk"
SYNC_S = 0.3
DETECTION_LIMIT_S = 90.0
STEADY_S = 5.0
"""Time for which the monitoring must keep matching."""


class Expectation(NamedTuple):
    fault: str
    code: str
    healthy: bool
    safe_to_stop: bool
    alert: str

    @classmethod
    def parse(cls, row: str) -> Expectation:
        fault, problem, status, stop, alert = row.strip("| ").split(" | ")

        def quoted(cell: str) -> str:
            return "".join(re.findall(r"`([\w-]+)`", cell)[:1])

        return cls(quoted(fault), quoted(problem), status == "0", stop == "Yes", quoted(alert))


HEALTHY = Expectation("", "", healthy=True, safe_to_stop=True, alert="")


class MonitoredRun(LastingRun):
    def __init__(self, expected: Expectation, directory: Path) -> None:
        settings = {"dead_node_timeout": "10m"}  # a repair would end the fault
        arguments = Namespace(seconds=0, size=16 * 2**20, checkout=None, settings=settings)
        system = FullCluster(expected.fault if expected.fault in FAULTS else "link", arguments)
        plan = RunPlan(
            0,
            0,
            durable=True,
            workloads=WORKLOADS,
            faults=(),
            rate=20,
            operation_timeout_s=TIMEOUT_S,
            attempt_timeout_s=TIMEOUT_S / 2,
            fault_free_s=0.0,
        )
        super().__init__(system, plan, directory)
        self._expected = expected
        self._prometheus_url = ""

    async def _inject(self) -> None:
        urls = {node: self._url_of(node) for node in self.system.nodes}
        ca = self.system.addresses()["RAFTCACHE_TLS_CA_FILE"]
        with prometheus(urls, self.directory, ca=ca, hurried=True) as self._prometheus_url:
            await self._require(HEALTHY, set(), steady_s=0.0)
            if self._expected.fault == ROLLING_RESTART:
                await self._restart_all()
            else:
                await self._check_fault()
        self.faults.end()

    async def _restart_all(self) -> None:
        for node in self.system.nodes:
            async with self.faults.down([node], graceful=True):
                pass
            await self._require(HEALTHY, set(), steady_s=0.0)
        await self._require(self._expected, set())
        fired = await self._alerts('max_over_time(ALERTS{alertstate="firing"}[1h])')
        assert not [alert for alert in fired if alert["severity"] == "critical"], fired

    async def _check_fault(self) -> None:
        ends = await self._wait_for(self._leader_and_peer)
        self._latencies = {node: [] for node in self.system.nodes}
        async with self._cleanup, asyncio.TaskGroup() as tasks:
            description = await self._break(self._expected.fault, ends, tasks)
            async with self.faults.fault(self._expected.fault, description):
                await self._require(self._expected, {*re.findall(r"n\d", description)})
            self._observing = False
            self.faults.end()

    async def _break(self, fault: str, ends: tuple[str, str], tasks: asyncio.TaskGroup) -> str:
        if fault != SLOW_DISK:
            return await super()._break(fault, ends, tasks)
        await self.system.slow_disk(ends[0], SYNC_S)
        return ends[0]

    async def _require(
        self, expected: Expectation, places: set[str], steady_s: float = STEADY_S
    ) -> None:
        """Wait until the monitoring steadily reports ``expected`` for a node of ``places``."""
        deadline = self.clock() + DETECTION_LIMIT_S
        since = self.clock()
        while True:
            began = self.clock()
            if mismatch := await self._mismatch(expected, places):
                assert began < deadline, mismatch
                since = self.clock()
            elif began >= since + steady_s:
                return
            await asyncio.sleep(1.0)

    async def _mismatch(self, expected: Expectation, places: set[str]) -> str | None:
        node = min(self.system.nodes, key=lambda each: each in places)
        _, body = await self._get(node, "/v1/cluster/overview")
        if mismatch := _compare(json.loads(body)["problems"], expected, places):
            return f"/ui: {mismatch}"
        code, body = await self._get(node, "/readyz?replicated=true")
        if (code == 200) != expected.safe_to_stop:
            return f"/readyz: {body!r}"
        alerts = await self._alerts('ALERTS{alertstate="firing"}')
        if expected.alert and not any(
            (each["alertname"], each.get("code")) == (expected.alert, expected.code)
            and each.get("member") in places
            for each in alerts
        ):
            return f"a missing alert: {alerts}"
        if not expected.alert and any(each.get("code") == expected.code for each in alerts):
            return f"an unexpected alert: {alerts}"
        if {x["alertname"] for x in alerts if x["severity"] == "critical"} - {expected.alert}:
            return f"a critical alert: {alerts}"
        result = await asyncio.to_thread(self._run_status, node)
        if result.returncode != int(not expected.healthy):
            return f"status exits with {result.returncode}: {result.stdout[:2000]}{result.stderr}"
        mismatch = _compare(json.loads(result.stdout)["problems"], expected, places)
        return mismatch and f"status: {mismatch}"

    def _url_of(self, node: str) -> str:
        host, port = self.system.address(node, "http")
        return f"https://{host}:{port}"

    def _run_status(self, node: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "raftcache", "status", "--json", "--url"]
        environment = {**os.environ, **self.system.addresses()}
        return subprocess.run(
            [*command, self._url_of(node)], capture_output=True, text=True, env=environment
        )

    async def _get(self, node: str, target: str) -> tuple[int, bytes]:
        connection = HttpConnection(self.system.address(node, "http"))
        try:
            response = await connection.request("GET", target, b"", TIMEOUT_S)
        finally:
            connection.abort()
        return response.status, response.body

    async def _alerts(self, query: str) -> list[dict[str, str]]:
        data = await asyncio.to_thread(call_api, self._prometheus_url, "query", query=query)
        return [sample["metric"] for sample in data["result"]]


def _compare(problems: list[Any], expected: Expectation, places: set[str]) -> str | None:
    named = {each["node"] for each in problems if each["code"] == expected.code}
    blamed = {each["node"] for each in problems if each["code"] in ("unreachable", "disk-full")}
    if expected.code and not named & places:
        return f"no {expected.code} on {places} in {problems}"
    if blamed - places:
        return f"{blamed - places} blamed in {problems}"
    if any(each["unhealthy"] for each in problems) == expected.healthy:
        return f"wrong health in {problems}"
    if any(each["unsafe_to_stop"] for each in problems) == expected.safe_to_stop:
        return f"wrong verdict on stops in {problems}"
    return None


if __name__ == "__main__":
    outcome = uvloop.run(MonitoredRun(Expectation.parse(sys.argv[2]), Path(sys.argv[1])).execute())
    assert not outcome.violations, outcome.violations
