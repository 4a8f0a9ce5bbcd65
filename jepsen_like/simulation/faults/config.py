"""Faults that restart nodes with different settings.

``reconfigure`` changes settings that may differ between nodes, and all guarantees must still hold.
``misconfigure`` changes a setting that must match across the cluster. Either the node's data
directory or its peers must then reject it before it does any harm.

Every setting in ``raftcache.config.schema`` is listed in ``VARIED``, ``MUST_MATCH`` or ``FIXED``.
"""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from jepsen_like.clients.keys import KeyKind
from jepsen_like.simulation.cluster import DEFAULT_MEMORY, SMALL_MEMORY, Cluster
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.faults.context import POLL_S, FaultAction, FaultContext
from jepsen_like.simulation.options import SETTINGS
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.ops import Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.config import Settings
from raftcache.config.limits import Limits
from raftcache.config.tuning import Tuning
from raftcache.node import Node
from raftcache.storage.data_directory import StorageError

MB: Final = 1024 * 1024
VARIED: Final[Mapping[str, tuple[Any, ...]]] = {
    **{name: values for name, values in SETTINGS.items() if name != "secret"},
    "policy": tuple(RULES),
    "max_memory": (DEFAULT_MEMORY // 4, DEFAULT_MEMORY, 4 * DEFAULT_MEMORY),
    "confirm_max_memory": (0, 0, DEFAULT_MEMORY // 4),
    "no_evict_prefixes": ((), (KeyKind.PROTECTED.prefix,), ("iterations", KeyKind.REGISTER.prefix)),
    "election_timeout": (0.3, 0.3, 0.4),
    "max_clock_drift": (0.09, 0.1),
    "max_frame": (64 * MB, 128 * MB),
    "zone": (None, "a", "b", "c"),
}
"""Settings that may differ between nodes, and their possible values."""
VARIED_WITH_EVICTION: Final[Mapping[str, tuple[Any, ...]]] = {
    "policy": SETTINGS["policy"],
    "max_memory": (SMALL_MEMORY, 3 * SMALL_MEMORY // 2, 2 * SMALL_MEMORY),
    "confirm_max_memory": (0, 0, SMALL_MEMORY),
    "no_evict_prefixes": ((KeyKind.PROTECTED.prefix,), (KeyKind.PROTECTED.prefix, "filler20")),
}
"""Overrides for runs with eviction, under which the protected keys stay protected and fit."""
MUST_MATCH: Final[Mapping[str, Callable[[Settings], Any]]] = {
    "cluster": lambda settings: "another",
    "secret": lambda settings: "the secret of another cluster",
}
"""Settings that must match on all nodes, each with a function that returns a mismatched value."""
FIXED: Final[Mapping[str, Sequence[str]]] = {
    "the split faults raise this setting": ("groups",),
    "changing these settings is equivalent to starting a different node, or to the disk-wipe"
    " fault": (
        "node",
        "data_dir",
        "memory",
    ),
    "these settings affect membership changes, which the faults.membership module covers": (
        "address",
        "replication",
        "dead_node_timeout",
        "leave_on_stop",
        "fixed_membership",
        "peer_allowed_names",
    ),
    "this setting determines which cluster a node without data joins": ("members",),
    "this setting is fixed at cluster bootstrap": ("colocate_prefixes",),
    "clients that need keyspace notifications enable them with CONFIG SET": (
        "notify_keyspace_events",
    ),
    "a simulated host has a single address": (
        "peer_bind",
        "http_bind",
        "resp_bind",
        "memcached_bind",
    ),
    "these settings affect only the node's own clients, and simulated clients rely on their"
    " values": (
        *(name for name in Limits.model_fields if name not in Tuning.model_fields),
        "max_key_bytes",
        "max_batch_operations",
        "max_work_steps",
        "max_work_bytes",
        "max_idempotency_key_bytes",
        "max_timeout",
        "client_header_timeout",
        "max_queued_operations",
        "max_watchers",
        "max_near_cache_holders",
        "max_near_cache_memory",
        "max_wait",
        "max_watch_buffer",
        "max_watch_history",
        "watch_retention",
        "max_user_pattern_bytes",
        "max_script_bytes",
        "max_script_steps",
        "max_script_memory",
        "max_script_keys",
        "max_backups",
        "backup_timeout",
        "password",
        "allow_unauthenticated",
        "allowed_hosts",
        "max_clients",
        "login_timeout",
        "resp_timeout",
        "readonly_staleness",
    ),
    "a node that stops before its data is replicated would lose that data": ("recovery_grace",),
    "these settings affect the real process and its sockets, which the simulator replaces": (
        "cgroup_limit",
        "huge_pages",
        "tcp_keepalive",
        "unix_socket_mode",
        "password_file",
        "reload_interval",
        "tls_cert_file",
        "tls_key_file",
        "tls_ca_file",
        "tls_crl_file",
        "tls_auth_clients",
        "tls_only",
        "tls_handshake_timeout",
        "max_tls_handshakes",
        "shutdown_grace",
        "log_level",
        "log_rate_limit",
        "log_format",
        "audit_log",
        "max_audit_log",
        "traces_endpoint",
    ),
    "the simulator stores ACL users in the Raft log; tests/server/acl covers the users file": (
        "users_file",
    ),
    "the near cache workload changes these settings": ("near_cache_prefixes", "near_cache_lease"),
    "the ACL workload relies on the value of this setting": ("acl_lease",),
    "this setting limits how often a node retries a failing log entry;"
    " tests/processes/test_poison_entry.py covers it": ("max_apply_attempts",),
    "simulated runs use one secret; scenarios in tests/raft cover rotation and certificates": (
        "secret_file",
        "peer_cert_file",
        "peer_key_file",
        "peer_ca_file",
        "peer_crl_file",
    ),
}
"""Settings that faults never change, grouped by reason."""


def _reconfigure(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Restart one node with different settings, or perform a rolling restart of all nodes."""
    cluster = context.cluster
    values = {**VARIED, **(VARIED_WITH_EVICTION if cluster.small_memory else {})}
    names = rng.sample(list(values), rng.choice((1, 3, len(values))))
    changes = {name: rng.choice(values[name]) for name in names}
    if rng.random() < 0.3:
        changes["max_memory"] = min(values["max_memory"])
    remaining = list(cluster.names) if rng.random() < 0.3 else [context.victim(rng)]

    def stop_next() -> None:
        name = remaining.pop(0)
        if name not in cluster.nodes:
            return
        if rng.random() < 0.5 and context.may_stop(name):
            cluster.stop(name, 0.5, start)
        elif context.may_crash(name):
            cluster.crash(name, power=False)
            start(name)

    def start(name: str) -> None:
        cluster.setting_overrides[name] |= changes
        if rng.random() < 0.4:
            cluster.python_handler_nodes ^= {name}
        cluster.counts["restarts with changed settings"] += 1
        context.log(
            f"{name} is reconfigured with {changes}; Python handlers:"
            f" {name in cluster.python_handler_nodes}"
        )
        context.start_after(rng.choice((0.0, 0.02, seconds / len(cluster.names))), name)
        if remaining:
            context.after(POLL_S, lambda: continue_when_ready(name))

    def continue_when_ready(name: str) -> None:
        if name in cluster.nodes and cluster.nodes[name].not_ready_reason() is None:
            stop_next()
        else:
            context.after(10 * POLL_S, lambda: continue_when_ready(name))

    stop_next()


class _MisconfiguredNode(Node):
    """A node whose settings do not match its cluster.

    It reports a violation if it connects or serves, so the other checkers need not monitor it.
    """

    def __init__(
        self, settings: Settings, runtime: SimRuntime, cluster: Cluster, setting: str
    ) -> None:
        self._scheduler = cluster.scheduler
        self._setting = setting
        super().__init__(settings, runtime)
        self.open()

    def _violation(self, action: str) -> None:
        details = (
            f"{self.name} {action}, although its {self._setting} setting does not match the"
            " cluster's"
        )
        self._scheduler.violation("mismatched settings accepted", details)

    def on_up(self, node: str) -> None:
        self._violation(f"connected to {node}")

    async def serve(self) -> None:
        """Start the node and keep sending it writes, none of which may succeed."""
        await self.start()
        for number in count():
            await asyncio.sleep(0.1)
            result: Result = await self.write(
                RequestContext(self.now() + 0.1), Set(b"wrong%d" % number, b"v")
            )
            if result.status <= Status.CREATED:
                self._violation("acknowledged a write")


def _misconfigure(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Restart a node with a mismatched setting, and later with the correct value.

    A blank node is skipped, because it would persist the wrong value. So is the only replica of a
    group, which can serve without any peer that would reject the mismatch.
    """
    cluster = context.cluster
    name = context.victim(rng)
    setting = rng.choice(list(MUST_MATCH))
    eligible = name in cluster.nodes and name not in cluster.damaged() and context.minority > 0
    eligible = eligible and cluster.bootstrapped and not cluster.membership_changed
    no_other_misconfigured = len(cluster.runtimes) == len(
        cluster.nodes
    )  # two misconfigured nodes could agree
    if not (eligible and no_other_misconfigured and context.may_crash(name)):
        return
    settings = cluster.settings(name)
    mismatched = settings.model_copy(update={setting: MUST_MATCH[setting](settings)})
    cluster.crash(name, power=False)
    context.log(f"{name} starts with a mismatched {setting}")
    runtime = SimRuntime(cluster.scheduler, cluster.network, cluster.disks[name], name)
    cluster.runtimes[name] = runtime

    def boot() -> None:
        with suppress(StorageError, OSError):
            node = _MisconfiguredNode(mismatched, runtime, cluster, setting)
            if cluster.durable_mode and setting != "secret" and runtime.process.alive:
                cluster.scheduler.violation(
                    "mismatched settings accepted",
                    f"{name} opened its data directory with a mismatched {setting}",
                )
            runtime.spawn(node.serve(), f"start {name}")

    def correct() -> None:
        if cluster.runtimes.get(name) is runtime:
            cluster.counts["mismatched settings rejected"] += 1
            cluster.crash(name, power=False)
            cluster.start(name)

    runtime.call_soon(boot)
    cluster.scheduler.call_later(seconds * rng.uniform(0.5, 0.9), correct)


ACTIONS: Final[dict[str, FaultAction]] = {
    "reconfigure": _reconfigure,
    "misconfigure": _misconfigure,
}
