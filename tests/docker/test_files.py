"""The settings of the compose file are ones that a node accepts. (No container is started.)"""

from __future__ import annotations

import re
import socket
from typing import Any

import pytest
import yaml

from raftcache.config import Settings, load
from tests.support.deploy.image import DOCKER, image_environment

NODES = ("n1", "n2", "n3", "n4", "n5")


def services() -> dict[str, Any]:
    """Service name -> what the compose file says of it."""
    found: dict[str, Any] = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]
    return found


def environment(service: str) -> dict[str, str]:
    """A service's environment, where no variable is set."""
    given = services()[service]["environment"]
    return {name: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value) for name, value in given.items()}


def settings_of(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Settings:
    """The settings of a container of the image with these variables."""
    for name, value in (image_environment() | variables).items():
        if name.startswith("RAFTCACHE_"):
            monkeypatch.setenv(name, value)
    return load({})


@pytest.mark.parametrize("service", NODES)
def test_a_node_accepts_the_settings_of_the_compose_file(
    service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = settings_of(environment(service), monkeypatch)
    assert settings.node == service
    assert settings.member_ids == NODES
    assert (settings.groups, settings.replication) == (9, 3)
    assert settings.binds("http") == [("plain", "0.0.0.0", 8000)]
    assert settings.secret


def test_a_further_container_is_called_as_its_host_and_has_time_to_leave(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = settings_of(environment("more"), monkeypatch)
    assert (settings.node, settings.me.peer) == (socket.gethostname(), f"{settings.node}:7000")
    assert settings.member_ids == NODES
    assert settings.leave_on_stop
    grace_s = float(services()["more"]["stop_grace_period"].removesuffix("s"))
    assert grace_s > settings.recovery_grace + settings.shutdown_grace


def test_each_node_has_its_own_ports_name_and_volume() -> None:
    for number, node in enumerate(NODES, 1):
        service = services()[node]
        published = [re.sub(r"\$\{\w+:-(\d+)\}", r"\1", port) for port in service["ports"]]
        assert published == [f"127.0.0.1:800{number}:8000", f"127.0.0.1:638{number}:6379"]
        assert service["networks"]["peers"]["aliases"] == [f"{node}.peers"]
        assert service["volumes"] == [f"{node}:/data"]


def test_the_readme_names_every_variable_of_the_compose_file() -> None:
    used = set(re.findall(r"\$\{(\w+)", (DOCKER / "compose.yaml").read_text()))
    table = (DOCKER / "README.md").read_text().partition("## Variables")[2]
    assert used == set(re.findall(r"`((?:RAFTCACHE|PIP)_\w+)`", table))
