"""This release reads what those of its levels have written, and writes what its files say."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

from raftcache.runtime.cluster_version import LEVEL, LOWEST_LEVEL
from raftcache.testing.local_cluster import Cluster, Plan, cluster_status, is_ready
from tests.processes import golden
from tests.support.waiting import until

pytestmark = pytest.mark.integration

each_level = pytest.mark.parametrize("level", range(LOWEST_LEVEL, LEVEL + 1))


def recorded(level: int, name: str) -> Any:
    return json.loads((golden.DATA / f"level-{level}" / f"{name}.json").read_text())


def unpack(level: int, directory: Path) -> None:
    with ZipFile(golden.DATA / f"level-{level}" / "directory.zip") as archive:
        archive.extractall(directory)


def known_to(earlier: Any, value: Any) -> Any:
    """``value`` without the fields that were added since ``earlier``."""
    if isinstance(earlier, dict):
        return {name: known_to(each, value[name]) for name, each in earlier.items()}
    if isinstance(earlier, list):
        return [known_to(*both) for both in zip(earlier, value, strict=True)]
    return value


def test_every_message_is_sent_as_the_file_of_this_level_says() -> None:
    assert golden.messages() == recorded(LEVEL, "frames")["messages"]


@each_level
def test_every_message_means_what_it_meant(level: int) -> None:
    decoders = {kind.__name__: decode for kind, (_, decode) in golden.CODECS.items()}
    for name, sent in recorded(level, "frames")["messages"].items():
        message = decoders[name](bytes.fromhex(sent["frame"]))
        assert type(message).__name__ == name
        assert known_to(sent["fields"], golden.named(message)) == sent["fields"]


@each_level
async def test_a_data_directory_leads_to_the_same_state_to_the_byte(
    level: int, tmp_path: Path
) -> None:
    unpack(level, tmp_path)
    expected = recorded(level, "directory")
    del expected["keys"]
    assert known_to(expected, await golden.stored(tmp_path)) == expected


@each_level
def test_a_node_goes_on_with_a_data_directory(level: int, tmp_path: Path) -> None:
    unpack(level, tmp_path / golden.NODE)
    # The only node of its ``members`` was removed, and is never started.
    cluster = Cluster(Plan(nodes=1, groups=golden.GROUPS, port=0, directory=tmp_path))
    cluster._members = [("n1", "127.0.0.1:1", "127.0.0.1:2")]
    try:
        node = cluster.add_node(name=golden.NODE)
        until(lambda: node.ended or is_ready(node.url), "the node is ready")
        assert node.ended is None, node.log.read_text()
        assert golden.keys(node) == recorded(level, "directory")["keys"]
        assert [golden.count_once(node, name) for name in ("before", "after")] == [1, 1]
        status = cluster_status(node.url)
        assert status is not None
        assert [member["id"] for member in status["members"]] == [golden.NODE]
    finally:
        cluster.stop()
