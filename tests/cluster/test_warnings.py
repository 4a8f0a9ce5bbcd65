"""The comparison of authentication settings, and the places that show warnings."""

import json
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from raftcache.cluster.warnings import differences
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.cli.runner import invoke
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("values", "warned"),
    [("aaa", ""), ("---", ""), ("aab", "2"), ("a--", "12"), ("ab", "01"), ("aabbc", "01234")],
)
def test_differences_name_open_nodes_and_minorities(values: str, warned: str) -> None:
    nodes = {str(n): {"setting": x.strip("-").encode()} for n, x in enumerate(values)}
    for node, own in nodes.items():
        others = {x: nodes[x] for x in nodes if x != node}
        assert any(differences(own, others)) == (node in warned)


@pytest.mark.integration
def test_warnings_reveal_no_password_and_do_not_fail_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def settings(node: str) -> dict[str, Any]:
        (tmp_path / f"{node}.password").write_text("sesame\n")
        (tmp_path / f"{node}.users").write_text("user app on >sesame-app\n")
        return {f"{x}_file": str(tmp_path / f"{node}.{x}") for x in ("password", "users")}

    def get(path: str) -> str:
        request = Request(cluster.urls[0] + path, headers={"Authorization": "Bearer sesame"})
        with urlopen(request, timeout=20) as response:
            return str(response.read().decode())

    def expect(*expected: str) -> None:
        def shown() -> list[str]:
            warnings = json.loads(get("/v1/cluster/overview"))["warnings"]
            return [f"{x['node']} {x['message'][:10]}" for x in warnings]

        wait_until(lambda: shown() == [*expected], f"the warnings are {expected}")

    first = settings("n1") | {"reload_interval": "100ms"}
    with LocalCluster(ClusterSpec(1, 1, 0, memory=True, settings=first)) as cluster:
        cluster.add_node(settings("n2"))
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "sesame")
        cluster.wait_until_ready()
        (tmp_path / "n2.password").write_text("sesame-2\n")
        (tmp_path / "n2.users").write_text("user app on sesame-mistyped\n")
        expect("n1 the passwo", "n2 cannot rel", "n2 the passwo")
        result = invoke("status", "--url", cluster.urls[0], "--wait", "60")
        assert result.exit_code == 0 and "n2: the password differs from that of n1" in result.output
        assert "sesame" not in result.output + get("/v1/cluster")
        assert 'raftcache_problems{code="credentials",group="",member="n2"' in get("/metrics")

        (tmp_path / "n2.password").write_text("sesame-2\nsesame\n")
        (tmp_path / "n1.password").write_text("sesame\nsesame-2\n")
        (tmp_path / "n2.users").write_text("user app on >sesame-other\n")
        expect("n1 users_file", "n2 users_file")
        (tmp_path / "n2.users").write_text("# a comment\nuser app >sesame-app on\n")
        expect()
