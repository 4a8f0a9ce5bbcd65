"""The recorded logs produce the recorded results and states, with and without shortcuts."""

from itertools import product
from typing import Any, Final, get_args

import pytest

from raftcache.cache import ops, version_6
from raftcache.cache.keyspace.eviction import RULES
from raftcache.compat.redis.commands import COMMANDS_BY_NAME
from raftcache.runtime.cluster_version import CLUSTER_VERSION, STORED_VERSIONS
from tests.formats import logs, replies
from tests.formats.recordings import ADVICE, directory_of, path_of, recorded
from tests.support.native.codecs import decode_command

FILES: Final = [
    *product(STORED_VERSIONS, ("fuzzed.xz", "limits.xz")),
    (CLUSTER_VERSION, "commands.xz"),
]
INCOMPLETE: Final = f"A new operation or policy needs a cluster version whose logs use it.{ADVICE}"


@pytest.fixture
def _unconfigured_snapshots(version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before its first ``Configure``, a log has no version, so the build selects the encoding."""
    original = version_6.as_stored

    def as_stored(settings: ops.Configure) -> Any:
        return (original if settings.cluster_version else version_6.without_unit)(settings)

    if version == 6:
        monkeypatch.setattr(version_6, "as_stored", as_stored)


@pytest.mark.usefixtures("_unconfigured_snapshots")
@pytest.mark.parametrize(("version", "name"), FILES)
@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.slow)])
def test_logs_replay_in_c(version: int, name: str, role: str) -> None:
    logs.replay(path_of(version, name), leads=role == "leader")


@pytest.mark.slow
@pytest.mark.usefixtures("_unconfigured_snapshots")
@pytest.mark.parametrize(
    ("version", "name", "role"),
    [
        *((*each, "leader") for each in FILES),
        *((x, "fuzzed.xz", "follower") for x in STORED_VERSIONS),
    ],
)
def test_logs_replay_in_python(version: int, name: str, role: str) -> None:
    logs.replay(path_of(version, name), leads=role == "leader", shortcuts=False)


def test_replies_of_a_node_are_unchanged() -> None:
    expected = recorded(CLUSTER_VERSION, "replies.json")
    assert replies.send(expected) == expected, ADVICE


def operations(name: str, action: str) -> list[Any]:
    steps = (step for log in logs.load(path_of(CLUSTER_VERSION, name)).values() for step in log)
    return [op for x in steps if x.action == action for op in decode_command(x.data).ops]


def test_logs_cover_every_operation_and_condition() -> None:
    applied = operations("fuzzed.xz", "apply") + operations("limits.xz", "apply")
    assert {*map(type, applied)} == {*get_args(ops.Op)}, INCOMPLETE
    matches = {op.condition.match for op in applied if getattr(op, "condition", None)}
    assert matches == {*ops.Match}, INCOMPLETE


def test_logs_cover_every_policy_on_a_full_cache() -> None:
    full = set()
    for name, steps in logs.load(path_of(CLUSTER_VERSION, "fuzzed.xz")).items():
        player = logs.Player(leads=True)
        for step in steps if name.startswith("full cache") else ():
            player.play(step.action, step.data)
            policy = player.machine.settings.policy
            rejects = ops.Result(ops.Status.OUT_OF_MEMORY) in player.results
            if rejects if policy == "noeviction" else player.machine.stats.evictions:
                full.add(policy)
                break
    assert full == {*RULES}, INCOMPLETE


def test_logs_cover_every_evaluated_write_command() -> None:
    writes = {name for name, spec in COMMANDS_BY_NAME.items() if spec.kind and spec.writes}
    assert writes - {op.name for op in operations("commands.xz", "evaluate")} == set(), ADVICE


def test_recordings_stay_small() -> None:
    assert sum(x.stat().st_size for x in directory_of(CLUSTER_VERSION).iterdir()) < 4 * 1024**2
