"""Tests of the programs that consume the HTTP API: ``/ui``, ``/docs`` and client generators."""

import json
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

import raftcache.compat.install  # noqa: F401  (declares /v1/commands)
from raftcache.config.limits import Limits
from raftcache.server.http.openapi import build_document
from raftcache.testing.cluster import Cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from tests.support.clients import packages
from tests.support.http.openapi import EXAMPLE_REJECTIONS
from tests.support.paths import ROOT
from tests.support.programs import apt_lock, browser, program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PROJECT = ROOT / "tests/server/http/consumers"
GENERATORS = {
    "hey_api": "openapi-ts -i {url}/openapi.json",
    "openapi_fetch": "openapi-typescript {url}/openapi.json -o generated.ts",
}
HOSTILE_NAMES = {
    b" a  b ": r"\x20a  b\x20",
    b"%41+&#?/": "%41+&#?/",
    b"..": "..",
    b"<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
    rb"\xff": r"\\xff",
    b"a\0\n\x1b\x1f": r"a\x00\x0a\x1b\x1f",
    "b\u202egnp.é😀".encode(): r"b\xe2\x80\xaegnp.é😀",
    b"\xed\xa0\x80": r"\xed\xa0\x80",
    "\ufeffbom".encode(): r"\xef\xbb\xbfbom",
    b"\xff": r"\xff",
}
"""Keys in ascending order, and how the dashboard shows them."""


@pytest.fixture
def node(tmp_path: Path) -> Callable[..., str]:
    """Return a function that runs Node.js in a copy of ``PROJECT`` and returns its output."""
    with apt_lock():  # test workers share the installation
        executable, installed = packages.node(project=PROJECT)
    shutil.copytree(PROJECT, tmp_path, dirs_exist_ok=True)
    (tmp_path / "node_modules").symlink_to(installed / "node_modules")

    def run(*arguments: str) -> str:
        result = subprocess.run(
            [executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    return run


@pytest.mark.parametrize(("host", "password"), [("127.0.0.1", ""), ("cache.internal", "sesame")])
def test_docs_page_executes_every_operation(
    node: Callable[..., str], host: str, password: str
) -> None:
    """For a plaintext host other than the local one, a browser omits ``Sec-Fetch-Site``."""
    chromium = program("chromium", "chromium")
    with Cluster(1, memory=True, password=password or None) as cluster:
        if password:
            rules = "on", ">reader", "+command|docs", "+lease"
            cluster.client().command("ACL", "SETUSER", "reader", *rules)
        url = cluster.http_url.replace("127.0.0.1", host)
        output = json.loads(node("docs_page.mjs", chromium, url, password))
    responses = output["responses"]
    assert output["errors"] == []
    assert len(responses) == sum(map(len, build_document(Limits())["paths"].values()))
    others = {name: text[:3] for name, text in responses.items() if not text.startswith("20")}
    expected = EXAMPLE_REJECTIONS | {"holdLeases": 101}
    assert others == {name: str(status) for name, status in expected.items()}
    assert "event: resync" in responses["watch"]
    assert '"holder"' in responses["holdLeases"]


def test_dashboard_browses_hostile_keys_within_permissions(node: Callable[..., str]) -> None:
    chromium = program("chromium", "chromium")
    with Cluster(1, groups=2, memory=True, password="sesame", tls=True) as cluster:
        client = cluster.client()
        client.set_many({name: name.hex() for name in HOSTILE_NAMES})
        client.set_many({b"\xff<b>:%02d" % n: bytes(2048) for n in range(45)}, ttl=37_800)
        client.command("HSET", "shop:cart", "<i>", b"\xfe")
        client.set_many({"shop:" + "w" * 30_000: "", "secret:1": ""})
        rules = "on", ">sesame", "+info", "+@read", "%R~shop:*", "%W~secret:*"
        client.command("ACL", "SETUSER", "shop", *rules)
        client.command("ACL", "SETUSER", "no-scan", *rules, "-scan")
        names = json.dumps([(text, name.hex()) for name, text in HOSTILE_NAMES.items()])
        node("dashboard.mjs", chromium, cluster.http_url, names)
        assert HOSTILE_NAMES.keys() - client.get_many(HOSTILE_NAMES).keys() == {b".."}


def test_dashboard_reloads_old_data_or_shows_its_age(node: Callable[..., str]) -> None:
    chromium = program("chromium", "chromium")
    with Cluster(1, memory=True) as cluster:
        node("freshness.mjs", chromium, cluster.http_url)


def test_pages_check_credentials_and_prompt_once(node: Callable[..., str]) -> None:
    chromium = program("chromium", "chromium")
    with Cluster(1, memory=True, password="sésame") as cluster:
        cluster.client().command("ACL", "SETUSER", "guest", "on", ">grün:пароль")
        node("sign_in.mjs", chromium, cluster.http_url, "sésame", "guest", "grün:пароль")


def test_dashboard_explains_why_a_cluster_has_not_formed(tmp_path: Path) -> None:
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        for node in cluster.nodes[1:]:
            node.process.kill()
        wait_until(lambda: cluster_status(cluster.urls[0]), "n1 responds")
        flags = "--virtual-time-budget=1000", "--dump-dom", f"{cluster.urls[0]}/ui"
        page = subprocess.check_output([*browser(tmp_path), *flags], text=True, timeout=60)
        cluster.keep_directory = False
    assert re.search(r">no-leader</b>((?!</li>).)*bootstrap", page)
    assert '<td class="down">no leader</td>' in page


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_typescript_client_compiles_and_runs(
    node: Callable[..., str], name: str, tmp_path: Path
) -> None:
    options = {"strict": True, "target": "es2022", "module": "nodenext", "skipLibCheck": True}
    configuration = {"compilerOptions": options, "files": [f"{name}.ts"]}
    (tmp_path / "tsconfig.json").write_text(json.dumps(configuration))
    with Cluster(1, memory=True) as cluster:
        url = cluster.http_url
        node(*f"node_modules/.bin/{GENERATORS[name]}".format(url=url).split())
        node("node_modules/.bin/tsc")
        assert json.loads(node(f"{name}.js", url)) == {
            "text": "text",
            "bytes": [0, 255, 128],
            "flags": 7,
            "expires": True,
            "count": 5,
        }
        assert cluster.client().get("a//b ?é") == b"\x00\xff\x80"
