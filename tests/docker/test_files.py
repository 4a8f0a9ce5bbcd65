"""Static checks of the Compose file and its node settings. No container is started."""

import re
import socket
from typing import Any

import pytest
import yaml

from raftcache.config import Settings, load
from raftcache.tools import tally
from tests.support.deploy.image import DOCKER, image_environment
from tests.support.docs.pages import blocks, read

GUIDE = "docs/operate/containers.md"
NODES = ("n1", "n2", "n3", "n4", "n5")


def services() -> dict[str, Any]:
    """Return the service definitions of the Compose file by name."""
    found: dict[str, Any] = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]
    return found


def environment(service: str) -> dict[str, str]:
    """Return the environment of a service, with Compose variables replaced by their defaults."""
    declared = services()[service]["environment"]
    return {name: re.sub(r"\$\{\w+:-(.*?)\}", r"\1", value) for name, value in declared.items()}


def load_settings(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Load the settings of a container that runs the image with ``variables``."""
    for name, value in (image_environment() | variables).items():
        if name.startswith("RAFTCACHE_"):
            monkeypatch.setenv(name, value)
    return load({})


@pytest.mark.parametrize("service", NODES)
def test_compose_settings_are_valid(service: str, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load_settings(environment(service), monkeypatch)
    assert settings.node == service
    assert settings.member_ids == NODES
    assert (settings.groups, settings.replication) == (4, 3)
    published = 8001 + NODES.index(service)
    assert settings.binds("http") == [("plain", "::", port) for port in (published, 8000)]
    assert settings.me.http == f"{service}.localhost:{published}"
    assert tally.PREFIX in settings.no_evict_prefixes
    assert settings.secret


def test_extra_node_uses_hostname_and_has_time_to_leave(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = load_settings(environment("extra"), monkeypatch)
    assert (settings.node, settings.me.peer) == (socket.gethostname(), f"{settings.node}:7000")
    assert settings.member_ids == NODES
    assert settings.leave_on_stop
    grace_s = float(services()["extra"]["stop_grace_period"].removesuffix("s"))
    assert grace_s > settings.recovery_grace + settings.shutdown_grace


def test_each_node_has_its_own_ports_alias_and_volume() -> None:
    for number, node in enumerate(NODES, 1):
        service = services()[node]
        published = [re.sub(r"\$\{\w+:-(\d+)\}", r"\1", port) for port in service["ports"]]
        assert published == [f"127.0.0.1:800{number}:8000", f"127.0.0.1:638{number}:6379"]
        assert service["networks"]["peers"]["aliases"] == [f"{node}.peers"]
        assert service["volumes"] == [f"{node}:/data"]


def test_readme_documents_every_compose_variable() -> None:
    used = set(re.findall(r"\$\{(\w+)", (DOCKER / "compose.yaml").read_text()))
    table = read("docker/README.md").partition("### Compose variables")[2]
    assert used == set(re.findall(r"`((?:RAFTCACHE|PIP)_\w+)`", table))


def test_docker_guide_environment_file_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    (block,) = blocks(GUIDE, "ini")
    variables = dict(line.split("=", 1) for line in block.text.splitlines())
    (limit,) = re.findall(r"--memory (\w+)", read(GUIDE))
    settings = load_settings(variables | {"RAFTCACHE_MAX_MEMORY": limit}, monkeypatch)
    assert settings.member_ids == ("n1", "n2", "n3")
    assert settings.me.peer == "10.0.0.1:7000"
    (stop_timeout_s,) = re.findall(r"--stop-timeout (\d+)", read(GUIDE))
    assert int(stop_timeout_s) > settings.recovery_grace + settings.shutdown_grace
