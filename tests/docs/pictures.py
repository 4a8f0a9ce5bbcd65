"""``python -m tests.docs.pictures`` makes the pictures of docs/operations.md anew, in a minute and
a half: a cluster has clients, loses a node and gets it back. Needs chromium and prometheus.

Grafana is in no registry that the tests use. The board is drawn here from its own layout and
queries, as a real Prometheus answers them.
"""

from __future__ import annotations

import asyncio
import base64
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import aiohttp
import redis
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter
from PIL import Image

from raftcache.testing.local_cluster import Cluster, Plan
from raftcache.testing.ports import free_ports
from tests.support.deploy.monitoring import DASHBOARD, ask, plain, prometheus
from tests.support.paths import ROOT
from tests.support.programs import program

PICTURES: Final = ROOT / "docs" / "pictures"
SECONDS: Final = 75
ROWS: Final = 31
"""Of the board's grid, those that are drawn."""
UNITS: Final = {"s": "s", "ops": "/s", "reqps": "/s", "bytes": "B"}


def main() -> None:
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        Cluster(Plan(port=0, settings={"leaders": "spread"})) as cluster,
    ):
        cluster.wait_until_ready()
        with prometheus(cluster, Path(directory)) as url, ExitStack() as ends:
            began = time.time()
            session = {"user": "ann", "cart": "3 items", "seen": "09:41"}
            redis.Redis.from_url(f"redis://{cluster.resp[0]}").hset("session:ann", mapping=session)
            (port,) = free_ports(1)
            programs = [browser(cluster.urls[1], port, Path(directory))]
            programs += [clients(address) for address in cluster.urls[1:]]
            for each in programs:
                ends.callback(ends.enter_context(each).terminate)
            time.sleep(SECONDS * 0.45)
            print("killing n1")
            cluster.nodes[0].process.kill()
            time.sleep(SECONDS * 0.25)
            (PICTURES / "ui.png").write_bytes(asyncio.run(screenshot(port, "session:ann")))
            print("starting n1")
            cluster.restart(0)
            time.sleep(SECONDS * 0.3)
            board(url, began + 12, time.time()).savefig(PICTURES / "board.png")
    for name in ("ui.png", "board.png"):
        Image.open(PICTURES / name).convert("RGB").quantize(128).save(
            PICTURES / name, optimize=True
        )


def clients(url: str) -> subprocess.Popen[bytes]:
    """Some HTTP clients of one node."""
    flags = (
        f"--protocol http --workload mixed --clients 4 --keys 500 --seconds {2 * SECONDS} --address"
    )
    command = [sys.executable, "-m", "raftcache", "bench", *flags.split(), url.partition("//")[2]]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL)


def browser(url: str, port: int, directory: Path) -> subprocess.Popen[bytes]:
    """A browser that watches ``/ui``, and takes orders at ``port``."""
    flags = "--headless --disable-gpu --no-first-run --disable-background-networking"
    flags += f" --hide-scrollbars --window-size=1100,1250 --remote-debugging-port={port}"
    flags += " --no-sandbox" if os.geteuid() == 0 else ""
    command = [program("chromium", "chromium"), *flags.split(), f"--user-data-dir={directory}/web"]
    return subprocess.Popen([*command, f"{url}/ui"], stderr=subprocess.DEVNULL)


async def screenshot(port: int, key: str) -> bytes:
    """What the browser shows when it has looked up ``key`` (Chrome DevTools Protocol)."""
    look_up = f"document.all.key.value = {key!r}; document.all.search.requestSubmit()"
    async with aiohttp.ClientSession() as session:
        pages = await (await session.get(f"http://127.0.0.1:{port}/json")).json()
        page = next(each for each in pages if each["type"] == "page")
        async with session.ws_connect(page["webSocketDebuggerUrl"]) as orders:
            parameters = {"expression": look_up}
            await orders.send_json({"id": 1, "method": "Runtime.evaluate", "params": parameters})
            await orders.receive()
            await asyncio.sleep(2)
            await orders.send_json({"id": 2, "method": "Page.captureScreenshot"})
            return base64.b64decode((await orders.receive_json())["result"]["data"])


def board(url: str, start: float, end: float) -> Figure:
    """The upper panels of the dashboard."""
    figure = Figure(figsize=(13, 10), dpi=90)
    for panel in DASHBOARD["panels"]:
        x, y, w, h = (panel["gridPos"][name] for name in "xywh")
        if y + h > ROWS or panel["type"] == "row":
            continue
        axes = figure.add_axes(
            ((x + 1.2) / 24.5, 1 - (y + h - 2) / ROWS, (w - 1.3) / 24.5, (h - 3) / ROWS)
        )
        axes.set_title(panel["title"], loc="left", fontsize=8.5)
        unit = panel["fieldConfig"]["defaults"]["unit"]
        lines = [line for target in panel["targets"] for line in series(url, target, start, end)]
        if panel["type"] == "stat":
            last = next((x for line in lines for x in reversed(line[2]) if not math.isnan(x)), 0)
            short = EngFormatter(UNITS.get(unit, ""))(float(f"{last:.3g}"))
            axes.text(0, 0, f"{last:.0%}" if unit == "percentunit" else short, fontsize=18)
            axes.set_axis_off()
            continue
        for label, times, values in lines:
            if any(value > 0 for value in values):
                axes.plot(times, values, label=label)
        axes.yaxis.set_major_formatter(EngFormatter(UNITS.get(unit, "")))
        axes.xaxis.set_major_formatter("{x:.0f} s")
        axes.set_ylim(bottom=0)
        axes.tick_params(labelsize=8)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(fontsize=7, ncols=3, frameon=False, loc="upper left", bbox_to_anchor=(0, -0.1))
    return figure


def series(url: str, target: Any, start: float, end: float) -> list[tuple[str, Any, Any]]:
    """Label, seconds and values of each line of a query."""
    expression, times = plain(target["expr"]), range(int(start), int(end))
    found = ask(
        url, "query_range", query=expression, start=str(times[0]), end=str(times[-1]), step="1"
    )
    return [
        (
            re.sub(r"{({\w+})}", r"\1", target["legendFormat"]).format(**each["metric"]),
            range(len(times)),
            [float(dict(each["values"]).get(at, math.nan)) for at in times],
        )
        for each in found["result"]
    ]


if __name__ == "__main__":
    main()
