"""Sources, precedence and validation of settings."""

import os
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftcache.cache.keyspace.eviction import DEFAULT_POLICY, RULES
from raftcache.config import (
    Member,
    Settings,
    SettingsError,
    load,
    permission_warning,
    split_address,
)
from raftcache.config.reference import rows
from raftcache.config.tuning import MAX_LEASE_S, Tuning
from raftcache.testing.local_cluster import settings_toml

PREFIXES = "at most 64 non-empty key prefixes, such as rate:,flag:"
ADDRESSES = (
    "peer-host:port/http-host:port, optionally followed by /redis-host:port and"
    " /memcached-host:port"
)
ONE = "n1=127.0.0.1:7001/127.0.0.1:8001"
THREE = f"{ONE},n2=127.0.0.1:7002/127.0.0.1:8002,n3=127.0.0.1:7003/127.0.0.1:8003"


@pytest.fixture(autouse=True)
def _no_settings_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("RAFTCACHE_")]:
        monkeypatch.delenv(name)


def load_settings(config: Path | None = None, tuning: Sequence[str] = (), **flags: Any) -> Settings:
    values: dict[str, Any] = {"node": "n1", "members": THREE}
    if "data_dir" not in flags:
        values["memory"] = True
    return load(values | flags, config, tuning)


def error_text(**flags: Any) -> str:
    with pytest.raises(SettingsError) as caught:
        load_settings(**flags)
    assert "\n" not in "".join(caught.value.problems)
    return str(caught.value)


def toml(directory: Path, text: str) -> Path:
    path = directory / "raftcache.toml"
    path.write_text(text)
    return path


def test_precedence_is_flag_environment_file_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = toml(tmp_path, 'policy = "noeviction"\ngroups = 8\nmax_memory = "1gb"')
    monkeypatch.setenv("RAFTCACHE_GROUPS", "16")
    monkeypatch.setenv("RAFTCACHE_POLICY", "allkeys-lru")
    settings = load_settings(config, policy="s3fifo")
    assert settings.policy == "cache-s3fifo"
    assert settings.groups == 16
    assert settings.max_memory == 1024**3
    assert settings.log_level == "info"


def test_members_accepts_toml_table_array(tmp_path: Path) -> None:
    config = toml(
        tmp_path,
        'node = "a"\nmemory = true\n[[members]]\nid = "a"\npeer = "127.0.0.1:1"\n'
        'http = "[::1]:2"\n',
    )
    settings = load({}, config)
    assert settings.me.http == "[::1]:2"
    assert settings.binds("http") == [("plain", "::1", 2)]


def test_toml_numbers_are_seconds_and_bytes(tmp_path: Path) -> None:
    config = toml(
        tmp_path, "idempotency_key_ttl = 90\nelection_timeout = 0.4\nmax_memory = 2097152"
    )
    settings = load_settings(config)
    assert (settings.idempotency_key_ttl, settings.election_timeout) == (90.0, 0.4)
    assert settings.max_memory == 2 * 1024**2


def test_settings_constructor_ignores_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCACHE_GROUPS", "16")
    assert Settings.model_validate({"node": "n1", "members": ONE, "memory": True}).groups == 2


def test_empty_environment_variable_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCACHE_SECRET", "")
    assert load_settings().secret is None


def test_settings_are_frozen() -> None:
    with pytest.raises(ValueError, match="frozen"):
        load_settings().groups = 5


def test_replication_may_exceed_member_count() -> None:
    assert load_settings().replication == load_settings(members=ONE).replication == 3
    assert load_settings(replication=5).replication == 5


def test_node_defaults_to_host_name() -> None:
    values = {"members": ONE, "address": "[::1]:1/[::1]:2", "memory": True}
    assert load(values).node == socket.gethostname()


def test_joining_node_defaults_to_standard_ports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "pod-3")
    values: dict[str, Any] = {"node": "n4", "members": "n1=n1:1/n1:2", "secret": "0123456789abcdef"}
    assert "other machines can reach pod-3:8000" in error_text(**values)
    settings = load_settings(**values, allow_unauthenticated=True)
    assert settings.me == Member(
        id="n4",
        peer="pod-3:7000",
        http="pod-3:8000",
        resp="pod-3:6379",
        memcached="pod-3:11211",
    )
    assert settings.own_address


@pytest.mark.parametrize("node", ["n1", "n4"])
def test_address_applies_to_members_and_joining_nodes(node: str) -> None:
    settings = load_settings(node=node, address="localhost:1/localhost:2//localhost:4")
    me = Member(id=node, peer="localhost:1", http="localhost:2", memcached="localhost:4")
    assert (settings.me, settings.peer_listen) == (me, ("localhost", 1))
    assert {node, "localhost"} <= {*settings.host_names}
    assert settings.own_address and not load_settings().own_address


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("groups", "0", "an integer, at least 1 and at most 256"),
        ("groups", "four", "an integer, at least 1 and at most 256"),
        ("max_memory", "12zb", "a size such as 64mb, 1gb or a number of bytes, at least 1mb"),
        (
            "heartbeat_interval",
            "soon",
            "a duration such as 200ms, 5s, 10m or 1h, greater than zero",
        ),
        ("log_format", "xml", "one of console, json, auto"),
        ("no_evict_prefixes", ",", PREFIXES),
        ("no_evict_prefixes", ("",), PREFIXES),
        ("log_level", "loud", "one of debug, info, warning, error"),
        ("max_clock_drift", "1.5", "a fraction such as 0.1, at least 0 and less than 1"),
        ("peer_bind", "7001", "an address such as 10.0.0.1:7001 or [::1]:7001"),
        ("node", "no spaces", "1 to 63 letters, digits, dots, dashes and underscores"),
        ("memory", "perhaps", "true or false"),
        (
            "zone",
            "rack 1",
            "ZONE or ZONE/HOST, in letters, digits, dots, colons, dashes and underscores",
        ),
        ("dead_node_timeout", "never", "a duration such as 200ms, 5s, 10m or 1h, at least 0ms"),
        ("address", "10.0.0.4:7001", ADDRESSES),
        ("address", "[::1]:1/[::1]:2/[::1]:3/[::1]:4/[::1]:5", ADDRESSES),
    ],
)
def test_invalid_value_error_names_setting_value_and_expectation(
    name: str, value: str, expected: str
) -> None:
    assert error_text(**{name: value}) == f"{name}: invalid value {value!r}; expected {expected}"


def test_policy_accepts_cache_and_redis_names() -> None:
    for name in RULES:
        assert load_settings(policy=name).policy == name
    assert load_settings().policy == load_settings(policy="lru").policy == DEFAULT_POLICY
    assert load_settings(policy="s3fifo").policy == "cache-s3fifo"
    assert error_text(policy="mru").endswith("one of " + ", ".join(RULES))


@pytest.mark.parametrize("scope", ["", "cache-", "allkeys-", "volatile-"])
@pytest.mark.parametrize(("alias", "algorithm"), [("lfu", "s3fifo"), ("random", "lru")])
def test_policy_alias_keeps_its_scope(
    scope: str, alias: str, algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCACHE_POLICY", scope + alias)
    aliased = load_settings()
    plain = load_settings(policy=scope + algorithm)
    assert aliased.model_dump() == plain.model_dump()
    assert (aliased.policy_alias, plain.policy_alias) == (scope + alias, None)


def test_toml_accepts_redis_aliases(tmp_path: Path) -> None:
    names = 'maxmemory = "512mb"\nmaxmemory-policy = "allkeys-lfu"\nmaxclients = 70'
    settings = load_settings(toml(tmp_path, names), max_memory="1gb")
    found = settings.max_memory, settings.policy, settings.max_clients
    assert found == (1024**3, "allkeys-s3fifo", 70)
    both = toml(tmp_path, 'policy = "lru"\nmaxmemory-policy = "allkeys-lfu"')
    assert error_text(config=both) == "maxmemory-policy: alias of policy, which is also set"


def test_no_evict_prefixes_accepts_list_or_comma_separated(tmp_path: Path) -> None:
    assert load_settings(no_evict_prefixes="lock:, session:").no_evict_prefixes == (
        "lock:",
        "session:",
    )
    assert load_settings(
        toml(tmp_path, 'no_evict_prefixes = ["lock:", "a,b"]')
    ).no_evict_prefixes == (
        "lock:",
        "a,b",
    )


def test_out_of_range_error_states_bounds() -> None:
    assert error_text(max_memory="5").endswith("or a number of bytes, at least 1mb")


def test_missing_setting_is_reported_as_required() -> None:
    with pytest.raises(SettingsError) as caught:
        load({"memory": True})
    assert [problem.split(";")[0] for problem in caught.value.problems] == ["members: required"]


def test_all_errors_are_reported_at_once() -> None:
    assert len(error_text(groups="0", policy="mru", max_frame="x").splitlines()) == 3


def test_invalid_address_error_names_member() -> None:
    assert error_text(members=f"{ONE},n2=127.0.0.1:x/127.0.0.1:8002").startswith(
        "members.2.peer: invalid value '127.0.0.1:x'; expected an address"
    )


def test_secret_is_never_displayed() -> None:
    assert "hunter2" not in error_text(secret="hunter2")
    assert "open sesame, open" not in repr(load_settings(secret="open sesame, open"))


def test_password_is_never_displayed(tmp_path: Path) -> None:
    expected = "password: invalid value (hidden); expected a non-empty string"
    assert error_text(config=toml(tmp_path, "password = 271828")) == expected
    shown = repr(load_settings(password="open sesame", secret="sixteen characters"))
    assert "open sesame" not in shown


def test_internal_parameter_is_not_a_setting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Tuning.model_fields.keys().isdisjoint(row.name for row in rows())
    monkeypatch.setenv("RAFTCACHE_ACL_LEASE", "3s")
    assert error_text(config=toml(tmp_path, 'max_frame = "1gb"')).splitlines() == [
        f"{name}: an internal parameter, not a setting; remove it from the configuration"
        for name in ("max_frame", "acl_lease")
    ]


def test_tuning_flag_overrides_tuning_in_file(tmp_path: Path) -> None:
    config = toml(tmp_path, settings_toml({"max_wait": "1s", "max_frame": "40mb", "groups": 2}, ()))
    settings = load_settings(config, ["max_wait=2s"])
    assert (settings.max_wait, settings.max_frame, settings.groups) == (2, 40 * 1024**2, 2)


def test_tuning_keeps_its_defaults_with_default_settings() -> None:
    assert load_settings().model_dump(include={*Tuning.model_fields}) == Tuning().model_dump()


@pytest.mark.parametrize(("timeout_s", "lease_s"), [(0.1, 0.05), (0.3, 0.15), (60.0, MAX_LEASE_S)])
def test_lease_is_derived_from_election_timeout(timeout_s: float, lease_s: float) -> None:
    settings = load_settings(election_timeout=timeout_s, heartbeat_interval="1ms")
    assert settings.lease_duration == lease_s


@pytest.mark.parametrize("limit", ["max_value_bytes", "max_batch_bytes", "max_response_bytes"])
def test_max_frame_fits_largest_size_limit(limit: str) -> None:
    flags: dict[str, Any] = {limit: "1gb", "max_memory": "4gb"}
    assert load_settings(**flags).max_frame >= 1025 * 1024**2


def test_recovery_grace_grows_with_max_memory_unless_it_is_set() -> None:
    assert [load_settings(max_memory=x).recovery_grace for x in ("64mb", "3gb")] == [30, 330]
    assert load_settings(max_memory="3gb", recovery_grace="5s").recovery_grace == 5


def test_max_timeout_is_at_least_default_timeout() -> None:
    assert load_settings(default_timeout="2m").max_timeout == 120


def test_unknown_toml_key_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="polcy: unknown setting"):
        load_settings(toml(tmp_path, 'polcy = "lru"'))


def test_setting_appended_after_members_is_explained(tmp_path: Path) -> None:
    member = '[[members]]\nid = "n1"\npeer = "127.0.0.1:7001"\nhttp = "127.0.0.1:8001"\n'
    config = toml(tmp_path, f'{member}max_memory = "1gb"\nhtp = 1')
    assert error_text(config=config, members=None).splitlines() == [
        "max_memory: not a key of a member; move it above the first [[members]] table",
        "members.1.htp: unknown setting",
    ]


def test_relative_data_dir_in_file_does_not_depend_on_working_directory(tmp_path: Path) -> None:
    config = toml(tmp_path, 'data_dir = "data"')
    assert load_settings(config, data_dir=None).data_dir == tmp_path / "data"
    assert load_settings(config, data_dir="flag").data_dir == Path("flag")


def test_relative_path_under_redis_alias_is_resolved_against_file(tmp_path: Path) -> None:
    (tmp_path / "users.acl").write_text("user default on nopass ~* +@all\n")
    settings = load_settings(toml(tmp_path, 'aclfile = "users.acl"'), secret="sixteen characters")
    assert settings.users_file == tmp_path / "users.acl"


def test_missing_or_malformed_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="No such file"):
        load_settings(tmp_path / "missing.toml")
    with pytest.raises(SettingsError, match="is not valid TOML"):
        load_settings(toml(tmp_path, "groups ="))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"node": "n9"}, "node: 'n9' is not one of the members (n1, n2, n3)"),
        ({"members": f"{ONE},{ONE}"}, "members: id n1 appears more than once"),
        ({"members": f"{ONE},n2=127.0.0.1:7001/127.0.0.1:9"}, "peer 127.0.0.1:7001 appears more"),
        ({"members": "n1=127.0.0.1:1/127.0.0.1:1"}, "for both peer and http; use separate ports"),
        ({"members": "n1=[::1]:1/[::1]:2//[::1]:2"}, "for both memcached and another protocol"),
        (
            {"members": ""},
            "members: invalid value ''; expected a comma-separated list of id=peer-host:port",
        ),
        ({"node": "n4"}, "set address to join them on this machine"),
        ({"address": "[::1]:1/[::1]:1"}, "address: n1 uses [::1]:1 for both peer and http"),
        ({"node": "n4", "address": "10.0.0.4:1/[::1]:2"}, "secret: required"),
        ({"node": "n4", "address": "[::1]:1/10.0.0.4:2"}, "password: required"),
        (
            {"node": "n2", "members": ONE, "address": "[::1]:1/[::1]:2", "password": "x"},
            "secret: required because clients must authenticate",
        ),
        ({"memory": False}, "data_dir, memory: neither is set"),
        ({"data_dir": "x", "memory": True}, "data_dir, memory: both are set"),
        ({"data_dir": "", "memory": False}, "data_dir: invalid value ''; expected a directory"),
        ({"heartbeat_interval": "100ms"}, "heartbeat_interval: 100ms must be less than a"),
        (
            {"tuning": ["lease_duration=301ms"]},
            "lease_duration: invalid value",
        ),
        (
            {"default_timeout": "2m", "tuning": ["max_timeout=1m"]},
            "default_timeout: 2m must be at most max_timeout",
        ),
        ({"near_cache_prefixes": "lo"}, "near_cache_prefixes: must not match"),
        ({"near_cache_prefixes": "lock:shop:"}, "near_cache_prefixes: must not match"),
        ({"tuning": ["max_memory=1gb"]}, "tuning: unknown parameter 'max_memory'"),
        ({"tuning": ["max_wait"]}, "max_wait: invalid value ''; expected a duration"),
        ({"tuning": ["max_frame=8mb"]}, "max_frame: 8mb must be at least 33mb"),
        ({"members": "n1=10.0.0.1:1/10.0.0.1:2"}, "secret: required because"),
        ({"members": "n1=127.0.0.1:1/*:2"}, "members.1.http: invalid value '*:2'; expected an"),
        ({"members": "n1=127.0.0.1:1/.com:2"}, "members.1.http: invalid value '.com:2'; expected"),
        ({"password": "x"}, "secret: required because clients must authenticate (set"),
        ({"secret": "s" * 16, "secret_file": "s"}, "secret, secret_file: both are set"),
        ({"peer_cert_file": "c", "peer_key_file": "k"}, "peer_ca_file: required because"),
        ({"peer_crl_file": "c"}, "peer_cert_file: required because peer_crl_file is set"),
        ({"peer_bind": "0.0.0.0:7001"}, "because other machines can reach 0.0.0.0:7001 (set"),
        ({"http_bind": "0.0.0.0:8001"}, "password: required because clients on"),
        ({"http_bind": "[::]:8001"}, "other machines can reach [::]:8001 (set RAFTCACHE_PASSWORD"),
        (
            {"resp_bind": "10.0.0.1:6379"},
            "authentication, set RAFTCACHE_ALLOW_UNAUTHENTICATED=true",
        ),
        ({"members": "n1=127.0.0.1:1/10.0.0.1:2"}, "password: required"),
        ({"members": "n1=127.0.0.1:1/127.0.0.1:2/cache:3"}, "password: required"),
        ({"members": "n1=127.0.0.1:1/127.0.0.1:2//cache:3"}, "password: required"),
        ({"memcached_bind": "10.0.0.1:11211"}, "reach 10.0.0.1:11211 (set RAFTCACHE_PASSWORD"),
    ],
)
def test_inconsistent_settings_are_rejected(flags: dict[str, Any], message: str) -> None:
    assert message in error_text(**flags)


@pytest.mark.parametrize("port", [n for n in Settings.model_fields if n.endswith("_bind")])
def test_exposed_port_requires_authentication_or_opt_out(port: str) -> None:
    message = error_text(**{port: "0.0.0.0:9"})
    assert ("secret" if port == "peer_bind" else "password") + ": required" in message
    assert load_settings(
        **{port: "0.0.0.0:9"}, allow_unauthenticated="true", secret="0123456789abcdef"
    ).allow_unauthenticated


@pytest.mark.parametrize("access", [{"password": "x"}, {"allow_unauthenticated": "true"}])
def test_remote_addresses_are_allowed_with_secret_and_client_policy(access: dict[str, str]) -> None:
    members = "n1=10.0.0.1:1/10.0.0.1:2/10.0.0.1:3"
    assert (
        load_settings(members=members, secret="0123456789abcdef", **access).me.peer == "10.0.0.1:1"
    )


def test_password_requirement_depends_on_bind_addresses() -> None:
    """Behind a proxy, a node advertises a public name but listens on loopback."""
    members = "n1=127.0.0.1:1/cache:2/cache:3"
    assert (
        load_settings(members=members, http_bind="[::1]:2", resp_bind="localhost:3").password
        is None
    )


def test_mandatory_client_certificates_replace_password() -> None:
    files = {f"tls_{name}_file": name for name in ("cert", "key", "ca")}
    needed = {**files, "tls_auth_clients": "yes", "http_bind": "0.0.0.0:2"}
    assert not load_settings(**needed).has_password
    for access in (
        {"tls_auth_clients": "optional"},
        {"tls_only": "false"},
        {"resp_bind": "plain://0.0.0.0:3"},
    ):
        with pytest.raises(SettingsError, match="password: required"):
            load_settings(**needed | access)


@pytest.mark.parametrize(
    ("values", "listeners", "plain", "tls"),
    [
        (None, "tls://h:2", None, ""),
        ("0.0.0.0:9", "tls://0.0.0.0:9", None, ""),
        ("unix:///a, /b", "tls://h:2 unix:/a unix:/b", None, ""),
        ("plain://0.0.0.0:9", "tls://h:2 plain://0.0.0.0:9", "h:9", ""),
        ("plain://127.0.0.1:9,[::]:2", "tls://[::]:2 plain://127.0.0.1:9", None, ""),
        ("tls://other:9,plain://0.0.0.0:2", "plain://0.0.0.0:2 tls://other:9", "", "other:9"),
    ],
)
def test_additional_listeners_supplement_member_address(
    values: str | None, listeners: str, plain: str | None, tls: str
) -> None:
    files = {"tls_cert_file": "cert", "tls_key_file": "key"}
    settings = load_settings(
        node="a",
        members="a=127.0.0.1:1/h:2",
        http_bind=values,
        allow_unauthenticated="true",
        **files,
    )
    assert " ".join(map(str, settings.binds("http"))) == listeners
    assert [settings.advertised(x).get("http") for x in ("plain", "tls")] == [plain, tls]


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"tls_cert_file": "a"}, "tls_key_file: required"),
        ({"tls_key_file": "a"}, "tls_cert_file: required by tls_key_file"),
        ({"resp_bind": "tls://127.0.0.1:9"}, "tls_cert_file: required"),
        (
            {"tls_cert_file": "a", "tls_key_file": "b", "tls_auth_clients": "yes"},
            "tls_ca_file: required",
        ),
        ({"password": "a", "password_file": "b"}, "both are set"),
        ({"resp_bind": "udp://127.0.0.1:9"}, "plain://HOST:PORT, tls://HOST:PORT or unix:/PATH"),
        ({"unix_socket_mode": "999"}, "permissions such as 660"),
    ],
)
def test_incomplete_tls_settings_are_rejected(values: dict[str, str], problem: str) -> None:
    with pytest.raises(SettingsError, match=problem):
        load_settings(**values)


def test_readable_secrets_file_warning_includes_fix(tmp_path: Path) -> None:
    config = toml(tmp_path, 'password = "x"\nsecret = "0123456789abcdef"')
    config.chmod(0o604)
    warning = permission_warning(config)
    assert warning is not None and f"the password and the secret in {config}" in warning
    subprocess.run(warning.rpartition(": ")[2], shell=True, check=True)
    assert permission_warning(config) is None
    assert load_settings(config).password == "x"


def test_file_without_secrets_may_be_world_readable(tmp_path: Path) -> None:
    config = toml(tmp_path, 'policy = "noeviction"')
    config.chmod(0o644)
    assert permission_warning(config) is None


@pytest.mark.parametrize("text", ["", "host", ":1", "h:0", "h:65536", "::1:5", "[::1]", "a b:1"])
def test_split_address_rejects_invalid_input(text: str) -> None:
    with pytest.raises(ValueError, match="address"):
        split_address(text)


@pytest.mark.parametrize("name", ["traces_endpoint", "resp_bind", "address", "members"])
def test_errors_hide_password_in_url(name: str) -> None:
    with pytest.raises(SettingsError, match=name) as error_text:
        load({name: "http://ann:s3cret@host:4318"}, None)
    assert "s3cret" not in str(error_text.value)


@pytest.mark.parametrize(
    "name", [row.name for row in rows() if row.metavar in ("SIZE", "DURATION", "N")]
)
def test_number_beyond_64_bits_is_rejected_with_its_bound(name: str) -> None:
    text = error_text(**{name: str(2**64)})
    assert name in text and ("at most" in text or "can exceed" in text)
