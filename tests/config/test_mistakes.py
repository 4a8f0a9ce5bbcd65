"""Values mean what the operator meant, or are rejected, whatever their source."""

import json
import os
from unittest.mock import patch

import pytest

from raftcache.common.hash_tags import colocating
from raftcache.config import SettingsError, load
from raftcache.config.schema import DEFAULT_COLOCATE_PREFIXES

NODE = {"node": "n1", "members": "n1=127.0.0.1:1/127.0.0.1:2", "memory": True}
PREFIX_SETTINGS = ["no_evict_prefixes", "near_cache_prefixes", "colocate_prefixes"]


@pytest.fixture
def from_file(tmp_path):
    def read(name, value):
        (config := tmp_path / "node.toml").write_text(f"{name} = {json.dumps(value)}")
        return getattr(load(NODE, config), name)

    return read


@pytest.fixture(params=["file", "environment", "flag"])
def read(request, from_file):
    def from_environment(name, value):
        with patch.dict(os.environ, {f"RAFTCACHE_{name.upper()}": str(value)}):
            return getattr(load(NODE), name)

    def from_flag(name, value):
        return getattr(load(NODE | {name: str(value)}), name)

    return {"file": from_file, "environment": from_environment, "flag": from_flag}[request.param]


@pytest.mark.parametrize("name", PREFIX_SETTINGS)
def test_trailing_star_marks_prefix(read, name):
    assert read(name, "rate:*, rate:,huey.*") == ("rate:", "huey.")


def test_colocation_keeps_exceptions_to_shorter_patterns(read):
    defaults = ",".join(DEFAULT_COLOCATE_PREFIXES)
    assert read("colocate_prefixes", defaults) == DEFAULT_COLOCATE_PREFIXES
    hashed_part = colocating(read("colocate_prefixes", "jobs:done:*,jobs:*,bull:*:*"))
    keys = b"jobs:done:1", b"jobs:1", b"bull:mail:1"
    assert [*map(hashed_part, keys)] == [b"jobs:done:1", b"jobs:", b"bull:mail:"]


def test_near_cache_prefix_with_star_must_not_match_locks(read):
    with pytest.raises(SettingsError, match="must not match"):
        read("near_cache_prefixes", "lo*")


@pytest.mark.parametrize("name", PREFIX_SETTINGS)
@pytest.mark.parametrize(
    "value",
    ["rate: quota:", "rate:;quota:", "rate\nquota", '["rate:"]', "[rate:]", "'rate:'", "*", "ab**"],
)
def test_mistake_in_list_is_rejected(read, name, value):
    with pytest.raises(SettingsError, match=f"^{name}: invalid value"):
        read(name, value)


@pytest.mark.parametrize("name", PREFIX_SETTINGS)
@pytest.mark.parametrize("item", ["rate:,quota:", "rate:*,quota:*", "rate: quota:", "rate, quota"])
def test_list_in_array_item_is_rejected(from_file, name, item):
    with pytest.raises(SettingsError, match="looks like several prefixes"):
        from_file(name, [item])


@pytest.mark.parametrize("value", ["user:*:lock", "*:lock", "~rate:*", "^rate:", "rate:.*", "a?:*"])
def test_pattern_is_not_a_prefix(read, value):
    with pytest.raises(SettingsError, match="only a trailing"):
        read("no_evict_prefixes", value)


def test_unusual_prefixes_are_accepted(from_file):
    prefixes = ("my app:", "{", "[eu]:", ":1:django.contrib.sessions.", "django:@lock:", "größe|")
    assert from_file("no_evict_prefixes", prefixes) == prefixes
    assert from_file("no_evict_prefixes", "") == ()  # the Helm chart's form of an empty list


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("election_timeout", 500),
        ("election_timeout", 50),
        ("near_cache_lease", 500),
        ("default_timeout", 500),
        ("max_command_time", 5000),
        ("shutdown_grace", 10_000),
        ("keepalive_timeout", 75_000),
        ("resp_timeout", 300_000),
        ("dead_node_timeout", 600_000),
    ],
)
def test_milliseconds_without_unit_are_rejected(read, name, value):
    with pytest.raises(SettingsError, match=f"^{name}: {value} .* looks like milliseconds"):
        read(name, value)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("election_timeout", 2, 2),
        ("election_timeout", "500ms", 0.5),
        ("default_timeout", "500s", 500),
        ("recovery_grace", 3600, 3600),
        ("resp_timeout", 1000, 1000),
        ("idempotency_key_ttl", 86_400, 86_400),
        ("max_memory", "512Mi", 512 * 2**20),
        ("max_memory", "1.5Gi", 1536 * 2**20),
        ("max_value_bytes", "64Ki", 65_536),
        ("unix_socket_mode", 660, "660"),
    ],
)
def test_ordinary_value_is_accepted(read, name, value, expected):
    assert read(name, value) == expected


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("election_timeout", "500m"),
        ("election_timeout", 500.0),
        ("replication", True),
        ("unix_socket_mode", 0o660),
        ("audit_log", "/dev/stdout\r"),
    ],
)
def test_evident_mistake_is_rejected(read, name, value):
    with pytest.raises(SettingsError, match=f"^{name}: invalid value"):
        read(name, value)


def test_misplaced_table_does_not_reveal_password(tmp_path):
    (config := tmp_path / "node.toml").write_text('[members]\npassword = "sesame"')
    with pytest.raises(SettingsError, match=r"members: invalid value \(hidden\)"):
        load({}, config)
