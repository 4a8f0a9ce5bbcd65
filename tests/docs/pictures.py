"""Generator of ``ui.png``, ``harness-report.png`` and ``violation.png`` in docs/images.

``python -m tests.docs.pictures [NAME ...]`` takes about 3 minutes for all three. It requires
chromium and an idle machine.
"""

import asyncio
import base64
import io
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import aiohttp
from PIL import Image, ImageChops

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import check
from jepsen_like.report import timeline
from raftcache import Client
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import free_ports
from tests.support.paths import ROOT
from tests.support.programs import browser

IMAGES: Final = ROOT / "docs" / "images"
SECONDS: Final = 70
SHOP: Final = {
    "search:%d": (6000, 4000, 6),
    "page:%d": (2400, 24_000, 27),
    "product:%d": (16_000, 2000, 45),
    "session:%d": (8000, 600, 22),
}
"""The workload of ``ui.png``: the number of keys, their typical size, and their share of reads."""
VIOLATION: Final = (
    (0, "set", ("a",), None, 0, 3),
    (1, "get", (), "a", 2, 5),
    (0, "set", ("b",), None, 6, 9),
    (2, "get", (), "b", 7, 11),
    (1, "get", (), "a", 12, 15),
    (2, "get", (), "b", 16, 18),
)
"""A history with a stale read: client, operation, arguments, result, start and end in ms."""


def main() -> None:
    pictures = {"violation.png": violation, "ui.png": failover, "harness-report.png": fault_report}
    for name in sys.argv[1:] or pictures:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            content = pictures[name](Path(directory))
        Image.open(io.BytesIO(content)).convert("RGB").save(IMAGES / name, optimize=True)


def fault_report(directory: Path) -> bytes:
    """Run ``make faults``, and return its report down to the checks, in PNG format."""
    subprocess.run(["make", "faults", f"FAULTS_FLAGS=--out {directory}/run"], cwd=ROOT, check=True)
    return capture_checks(directory / "run" / "report.html")


def capture_checks(page: Path) -> bytes:
    page.write_text(page.read_text().partition("<h2>Latency")[0])
    image = Image.open(io.BytesIO(capture(page, 2500))).convert("RGB")
    output = io.BytesIO()
    background = Image.new("RGB", image.size, image.getpixel((0, 0)))
    _, margin, _, bottom = ImageChops.difference(image, background).getbbox() or (0, 0, 0, 0)
    image.crop((0, 0, image.width, bottom + margin)).save(output, "PNG")
    return output.getvalue()


def capture(page: Path, height: int) -> bytes:
    directory = page.parent
    picture = page.with_suffix(".png")
    flags = [
        f"--window-size=1100,{height}",
        "--force-device-scale-factor=1.5",
        f"--screenshot={picture}",
    ]
    subprocess.run([*browser(directory), *flags, page.as_uri()], capture_output=True, check=True)
    return picture.read_bytes()


def violation(directory: Path) -> bytes:
    """Return the timeline from the report of ``VIOLATION``, in PNG format."""
    history = [
        Operation(client, op, "r1", args, result, start * 10**6, end * 10**6, True, index=index)
        for index, (client, op, args, result, start, end) in enumerate(VIOLATION)
    ]
    page = directory / "timeline.html"
    page.write_text(timeline.render_page("Violations", check(history).invalid_keys))
    return capture(page, 400)


def failover(directory: Path) -> bytes:
    """Kill a node of a cluster under load, and return a screenshot of ``/ui`` in PNG format."""
    spec = ClusterSpec(port=0, settings={"max_memory": "128MB"})
    with LocalCluster(spec) as cluster, ExitStack() as stack:
        cluster.wait_until_ready()
        (port,) = free_ports(1)
        rng = random.Random(1)
        chromium = stack.enter_context(start_browser(cluster.urls[1], port, directory))
        stack.callback(chromium.terminate)
        clients = [stack.enter_context(Client(url, discover=False)) for url in cluster.urls[1:]]
        for name, (count, size, _) in SHOP.items():
            for first in range(0, count * 41 // 100, 50):
                clients[0].set_many({name % (first + n): bytes(size) for n in range(50)}, ttl=3600)
        started = time.monotonic()
        for fraction in (0.7, 1):
            while time.monotonic() < started + fraction * SECONDS:
                visit_shop(rng.choice(clients), rng)
            cluster.nodes[0].process.kill()
        return asyncio.run(screenshot(port))


def visit_shop(client: Client, rng: random.Random) -> None:
    """Read a key with skewed popularity, and fill it after a miss."""
    (name,) = rng.choices([*SHOP], [share for _, _, share in SHOP.values()])
    count, size, _ = SHOP[name]
    key = name % int(count * rng.random() ** (1 if "search" in name else 8))
    if client.get(key) is None:
        client.set(key, bytes(int(size * rng.lognormvariate(0, 0.5))), ttl=3600)


def start_browser(url: str, port: int, directory: Path) -> subprocess.Popen[bytes]:
    """Start a headless browser that displays ``/ui`` and accepts DevTools connections on
    ``port``.
    """
    flags = ["--window-size=1240,1600", f"--remote-debugging-port={port}"]
    return subprocess.Popen([*browser(directory), *flags, f"{url}/ui"], stderr=subprocess.DEVNULL)


async def screenshot(port: int) -> bytes:
    """Capture the page down to the prefixes, using the Chrome DevTools Protocol."""
    bottom = "document.all.samples.getBoundingClientRect().top"
    async with aiohttp.ClientSession() as session:
        pages = await (await session.get(f"http://127.0.0.1:{port}/json")).json()
        page = next(each for each in pages if each["type"] == "page")
        async with session.ws_connect(page["webSocketDebuggerUrl"]) as devtools:
            await devtools.send_json(
                {"id": 1, "method": "Runtime.evaluate", "params": {"expression": bottom}}
            )
            height = (await devtools.receive_json())["result"]["result"]["value"]
            clip = {"x": 0, "y": 0, "width": 1240, "height": height, "scale": 1.5}
            await devtools.send_json(
                {"id": 2, "method": "Page.captureScreenshot", "params": {"clip": clip}}
            )
            return base64.b64decode((await devtools.receive_json())["result"]["data"])


if __name__ == "__main__":
    main()
