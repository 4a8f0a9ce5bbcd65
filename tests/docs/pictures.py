"""Generator of ``ui.png``, ``harness-report.png`` and ``violation.svg`` in docs/images.

``python -m tests.docs.pictures [NAME ...]`` takes about 3 minutes for all three. It requires
chromium and an idle machine.
"""

from __future__ import annotations

import asyncio
import base64
import io
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import aiohttp
from PIL import Image

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import check
from jepsen_like.report import timeline
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import free_ports
from tests.support.paths import ROOT
from tests.support.programs import program

IMAGES: Final = ROOT / "docs" / "images"
SECONDS: Final = 70
VIOLATION: Final = (
    (0, "set", ("a",), None, 0, 3),
    (1, "get", (), "a", 2, 5),
    (0, "set", ("b",), None, 6, 9),
    (2, "get", (), "b", 7, 11),
    (1, "get", (), "a", 12, 15),
)
"""A history with a stale read: client, operation, arguments, result, start and end in ms."""


def main() -> None:
    pictures = {"violation.svg": violation, "ui.png": failover, "harness-report.png": fault_report}
    for name in sys.argv[1:] or pictures:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            content = pictures[name](Path(directory))
        if isinstance(content, str):
            (IMAGES / name).write_text(content)
        else:
            image = Image.open(io.BytesIO(content)).convert("RGB")
            image.quantize(128, Image.Quantize.MAXCOVERAGE).save(IMAGES / name, optimize=True)


def fault_report(directory: Path) -> bytes:
    """Run ``make faults``, and return the first screen of its report in PNG format."""
    subprocess.run(["make", "faults", f"FAULTS_FLAGS=--out {directory}/run"], cwd=ROOT, check=True)
    picture, page = directory / "report.png", directory / "run" / "report.html"
    flags = ["--window-size=1100,720", "--force-device-scale-factor=1.5", f"--screenshot={picture}"]
    subprocess.run([*browser(directory), *flags, page.as_uri()], capture_output=True, check=True)
    return picture.read_bytes()


def violation(directory: Path) -> str:
    """Return the timeline from the report of ``VIOLATION``, as a standalone SVG image."""
    history = [
        Operation(client, op, "r1", args, result, start * 10**6, end * 10**6, True, index=index)
        for index, (client, op, args, result, start, end) in enumerate(VIOLATION)
    ]
    found = re.search(
        r"<svg class='timeline' width='(\d+)' height='(\d+)'.*?>(.*?)</svg>",
        timeline.render_page(check(history), ""),
        re.S,
    )
    assert found
    width = int(found[1]) - timeline.RIGHT + 20  # no label of this history needs the margin
    height, content = found[2], found[3]
    style = "\n".join(re.findall(r"^(?:text|\.\w+) .*", timeline.STYLE, re.MULTILINE))
    return (
        f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' role='img'>\n"
        f"<style>\n{style}\n</style>\n"
        f"<rect width='{width}' height='{height}' fill='#fff'/>{content}</svg>\n"
    )


def failover(directory: Path) -> bytes:
    """Kill a node of a cluster under load, and return a screenshot of ``/ui`` in PNG format."""
    spec = ClusterSpec(port=0, settings={"leader_placement": "spread"})
    with LocalCluster(spec) as cluster, ExitStack() as stack:
        cluster.wait_until_ready()
        (port,) = free_ports(1)
        processes = [start_browser(cluster.urls[1], port, directory)]
        processes += [start_clients(address) for address in cluster.urls[1:]]
        for each in processes:
            stack.callback(stack.enter_context(each).terminate)
        time.sleep(SECONDS * 0.7)
        cluster.nodes[0].process.kill()
        time.sleep(SECONDS * 0.3)
        return asyncio.run(screenshot(port))


def start_clients(url: str) -> subprocess.Popen[bytes]:
    """Start an HTTP load generator against one node."""
    flags = (
        f"--protocol http --workload mixed --clients 4 --keys 500 --seconds {2 * SECONDS} --address"
    )
    command = [sys.executable, "-m", "raftcache", "bench", *flags.split(), url.partition("//")[2]]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL)


def start_browser(url: str, port: int, directory: Path) -> subprocess.Popen[bytes]:
    """Start a headless browser that displays ``/ui`` and accepts DevTools connections on
    ``port``.
    """
    flags = ["--window-size=1100,1250", f"--remote-debugging-port={port}"]
    return subprocess.Popen([*browser(directory), *flags, f"{url}/ui"], stderr=subprocess.DEVNULL)


def browser(directory: Path) -> list[str]:
    flags = "--headless --disable-gpu --no-first-run --disable-background-networking"
    flags += " --hide-scrollbars" + (" --no-sandbox" if os.geteuid() == 0 else "")
    return [program("chromium", "chromium"), *flags.split(), f"--user-data-dir={directory}/web"]


async def screenshot(port: int) -> bytes:
    """Capture the page down to the list of nodes, using the Chrome DevTools Protocol."""
    bottom = "document.all.nodes.getBoundingClientRect().bottom"
    async with aiohttp.ClientSession() as session:
        pages = await (await session.get(f"http://127.0.0.1:{port}/json")).json()
        page = next(each for each in pages if each["type"] == "page")
        async with session.ws_connect(page["webSocketDebuggerUrl"]) as devtools:
            await devtools.send_json(
                {"id": 1, "method": "Runtime.evaluate", "params": {"expression": bottom}}
            )
            height = (await devtools.receive_json())["result"]["result"]["value"] + 20
            clip = {"x": 0, "y": 0, "width": 1100, "height": height, "scale": 1.5}
            await devtools.send_json(
                {"id": 2, "method": "Page.captureScreenshot", "params": {"clip": clip}}
            )
            return base64.b64decode((await devtools.receive_json())["result"]["data"])


if __name__ == "__main__":
    main()
