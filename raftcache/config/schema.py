"""Declarations of all node settings."""

from __future__ import annotations

import socket
from typing import Annotated, Final

from pydantic_settings import BaseSettings

from raftcache.config.limits import MAX_GROUPS, Limits, default_groups
from raftcache.config.types import (
    Addresses,
    AuthClients,
    Binds,
    Boolean,
    Directory,
    Duration,
    Events,
    File,
    HostNames,
    Identifier,
    Integer,
    LeaderPlacement,
    LogFormat,
    LogLevel,
    Members,
    Mode,
    OptionalAddress,
    Patterns,
    PeerNames,
    Policy,
    Prefixes,
    ReadMode,
    Size,
    Url,
    ValueSyntax,
    Zone,
    setting,
)

MIN_SECRET_LENGTH: Final = 16
DEFAULT_COLOCATE_PREFIXES: Final = (
    "bull:*:",  # BullMQ and Bull, separately for each queue
    "rq:",
    "arq:",
    "dramatiq",
    "celery-*",  # Celery results, which need no colocation
    "celery",  # Celery's default queue, with one list per priority
    "unacked",  # Celery's unacknowledged tasks
    "queue",  # Sidekiq's queues and the set of their names
)
"""Default of the ``colocate_prefixes`` setting, which stores related keys in one group.

The patterns cover popular job queues, which use several keys together in scripts, transactions and
blocking commands.
"""


class SettingsSchema(BaseSettings, Limits):
    """The settings, each validated individually.

    Durations are in seconds and sizes in bytes. Request limits are inherited from ``Limits``.
    """

    node: Identifier = setting(
        "Cluster",
        "Unique ID of this node. If the ID is not listed in the `members` setting, the node"
        " joins the existing cluster that those members form.",
        default_factory=socket.gethostname,
        shown_default="the host name",
    )
    members: Members = setting(
        "Cluster",
        "The initial members of the cluster. All initial members must list them in the same"
        " order. Nodes that join later use the list to discover the cluster. In TOML, write one"
        " `[[members]]` table per node with the keys `id`, `peer` and `http`, and optionally"
        " `resp` and `memcached` to serve those protocols.",
        min_length=1,
    )
    address: Addresses = setting(
        "Cluster",
        "Addresses that this node advertises to other nodes and to clients, in the same format"
        " as in the `members` setting: `peer/http/resp/memcached`.",
        default=None,
        shown_default="this node's addresses in the `members` setting, or else the host"
        " name with ports 7000, 8000, 6379 and 11211",
    )
    zone: Zone = setting(
        "Cluster",
        "Failure domain of this node, such as a rack or data center. The replicas of a group are"
        " placed in different zones if there are enough zones.",
        default=None,
    )
    cluster: Identifier = setting(
        "Cluster",
        "Name of the cluster. A node ignores peers with a different cluster name.",
        default="raftcache",
    )
    groups: Integer = setting(
        "Cluster",
        "Number of Raft groups (shards) across which keys are partitioned. It cannot be changed"
        " after bootstrap. Adding nodes increases the cluster's capacity only until the number"
        " of nodes equals this value multiplied by the `replication` setting.",
        default_factory=lambda fields: default_groups(len(fields.get("members", "123"))),
        shown_default="the existing cluster's value; for a new cluster, the smallest multiple of"
        " the number of members that is at least 6",
        ge=1,
        le=MAX_GROUPS,
    )
    colocate_prefixes: Patterns = setting(
        "Cluster",
        "Patterns of key prefixes whose keys are stored in the same group, which speeds up job"
        " queues. The patterns apply only to keys without a hash tag, and the first matching"
        " pattern wins. `*` matches everything up to the next character of the pattern or, at"
        " the end of a pattern, the rest of the key. The patterns are fixed at bootstrap, and"
        " later changes to this setting are ignored.",
        default=DEFAULT_COLOCATE_PREFIXES,
        shown_default=f"`{','.join(DEFAULT_COLOCATE_PREFIXES)}`",
    )
    replication: Integer = setting(
        "Cluster",
        "Replication factor: the number of replicas of each group, if the cluster has enough"
        " nodes. An odd number is recommended: 3 replicas tolerate one failed node, and 5"
        " tolerate two. A new value takes effect once a majority of the members is configured"
        " with it.",
        default=3,
        ge=1,
    )
    dead_node_timeout: Duration = setting(
        "Cluster",
        "Time after which an unreachable node is considered dead. Its replicas are then rebuilt"
        " on other nodes that have enough free memory. With a value of 0, nodes are never"
        " considered dead.",
        default=600.0,
        ge=0,
    )
    leave_on_stop: Boolean = setting(
        "Cluster",
        "Remove this node from the cluster when it shuts down, as `raftcache remove-node` does."
        " Enable this for nodes that never return, such as containers that are scaled down.",
        default=False,
    )
    fixed_membership: Boolean = setting(
        "Cluster",
        "Restrict the cluster to exactly the nodes in the `members` setting, and reject joins"
        " and removals. The cluster then bootstraps automatically whenever all members report"
        " that they have no data, so `raftcache bootstrap` is not needed. Must be the same on"
        " all nodes.",
        default=False,
    )
    secret: str | None = setting(
        "Cluster",
        "Shared secret from which nodes derive the certificates for TLS between nodes. It must"
        " be at least 16 characters long and the same on all nodes. One of `secret`,"
        " `secret_file` and `peer_cert_file` is required, unless all peer addresses are loopback"
        " addresses and no password is set. There is no flag for this setting, because command"
        " lines are visible to all local users.",
        default=None,
        min_length=MIN_SECRET_LENGTH,
        repr=False,
        flag=False,
    )
    secret_file: File = setting(
        "Cluster",
        "File that contains the shared secret, as an alternative to the `secret` setting. The"
        " node authenticates itself with the secret on the first line, and accepts peers that"
        " use the secret on any line. This allows the secret to be rotated without downtime.",
        default=None,
    )
    peer_cert_file: File = setting(
        "Cluster",
        "PEM file with the certificate that this node presents to other nodes, followed by any"
        " intermediate CA certificates. The certificate must have the node ID as its common name"
        " or as a DNS name, and the extended key usages `serverAuth` and `clientAuth`. If"
        " `secret` or `secret_file` is also set, the node uses this certificate with peers that"
        " also have a certificate, and the secret with the other peers.",
        default=None,
    )
    peer_key_file: File = setting(
        "Cluster", "PEM file with the private key for `peer_cert_file`.", default=None
    )
    peer_ca_file: File = setting(
        "Cluster",
        "PEM file with the CA certificates used to verify other nodes. Anyone who obtains a node"
        " certificate from one of these CAs can join the cluster, unless `peer_allowed_names`"
        " excludes it. Do not use a public CA.",
        default=None,
    )
    peer_allowed_names: PeerNames = setting(
        "Cluster",
        "IDs of the nodes that may connect to this node, in addition to those in the `members`"
        " setting. `*` matches any characters. A node's certificate must contain its ID, so this"
        " also restricts which certificates are accepted. Set this on all nodes if the CA is"
        " also used for other purposes.",
        default=("*",),
        shown_default="`*`",
    )
    peer_crl_file: File = setting(
        "Cluster",
        "File with a certificate revocation list for each CA in `peer_ca_file`. Nodes with a"
        " revoked certificate are rejected, and their existing connections are closed.",
        default=None,
    )

    data_dir: Directory = setting(
        "Storage",
        "Directory for the write-ahead log and snapshots. Exactly one of the settings `data_dir`"
        " and `memory` must be set.",
        default=None,
    )
    memory: Boolean = setting(
        "Storage",
        "Run without persistence, keeping all data in memory. If a majority of a group's replicas"
        " crashes at the same time, the group is unavailable until a forced recovery, which can"
        " lose acknowledged writes. If all replicas stop, the group loses its data.",
        default=False,
    )
    log_retention: Size = setting(
        "Storage",
        "Maximum memory per node for retaining log entries that disconnected replicas still need,"
        " shared by all groups. A replica that needs older entries receives a snapshot instead."
        " At most 3/32 of `max_memory` or 6 MB is used for this, whichever is more.",
        default=64 * 1024**2,
        ge=1024**2,
    )
    state_check_interval: Duration = setting(
        "Storage",
        "Interval at which the replicas of a group compare digests of their state to detect"
        " divergence. The value on the group's leader applies. 0 disables the check.",
        default=300.0,
        ge=0,
    )
    max_apply_attempts: Integer = setting(
        "Storage",
        "Maximum number of consecutive times that applying the same log entry may crash the"
        " node. After that many crashes, the affected replica stops at that entry, so that the"
        " rest of the node can keep running.",
        default=2,
        ge=1,
    )

    max_memory: Size = setting(
        "Cache",
        "Maximum memory per node for cache entries (75%) and for Raft logs and snapshots (25%)."
        " When the entries reach their limit, they are evicted according to the `policy`"
        " setting. A lower value takes effect only once a majority of the members is configured"
        " with it, or when it is confirmed with `confirm_max_memory`.",
        redis="maxmemory",
        default=256 * 1024**2,
        ge=1024**2,
    )
    confirm_max_memory: Size = setting(
        "Cache",
        "Confirmation of a reduced `max_memory` on this node. If both settings have the same"
        " value, the lower limit takes effect without waiting for a majority of the members to"
        " be configured with it. This can evict entries on all replicas. Any other value has no"
        " effect.",
        default=0,
        shown_default="none",
        ge=0,
    )
    huge_pages: Boolean = setting(
        "Cache",
        "Use 2 MB huge pages if the kernel supports them (Linux 6.1 or later). This speeds up"
        " large caches.",
        default=True,
    )
    policy: Policy = setting(
        "Cache",
        "Eviction policy, which selects the entries to remove when memory is full. `cache-lru`"
        " evicts the least recently used entry, but never job queues, locks or sessions."
        " `allkeys-lru` can evict any entry, and `volatile-lru` only entries with a TTL. In each"
        " of these names, `lru` can be replaced by `lfu`, `s3fifo` or `random`. An algorithm"
        " name alone is short for its `cache-` policy, so `lfu` means `cache-lfu`."
        " `volatile-ttl` and `noeviction` behave as in Redis.",
        redis="maxmemory-policy",
        default="cache-lru",
    )
    no_evict_prefixes: Prefixes = setting(
        "Cache",
        "Prefixes of keys that are never evicted under any policy, in addition to the keys that"
        " the policy protects. If protected keys fill the memory, writes that need more memory"
        " are rejected.",
        default=(),
        shown_default="none",
    )
    near_cache_prefixes: Prefixes = setting(
        "Cache",
        "Prefixes of the keys that clients may serve from a near cache in their own memory. A"
        " write to such a key waits until the clients have dropped their copies. These keys are"
        " never evicted.",
        default=(),
        shown_default="none",
    )
    near_cache_lease: Duration = setting(
        "Cache",
        "Time for which a client may use its near cache without contacting the leader. A write to"
        " a key in `near_cache_prefixes` waits up to this long for an unresponsive client, and"
        " after a leader change. It must be at most half of `default_timeout`.",
        default=0.5,
        ge=0.01,
    )
    notify_keyspace_events: Events = setting(
        "Cache",
        "Classes of keyspace notifications to publish, specified with the same flags as in Redis."
        " For example, `Ex` enables expiration events, and `KEA` enables all events.",
        redis="notify-keyspace-events",
        default="",
        shown_default="none",
    )
    touch_interval: Duration = setting(
        "Cache",
        "Maximum delay before a node replicates which keys were read. The node collects these"
        " keys in batches, and all replicas use them to update their eviction order.",
        default=0.2,
        gt=0,
    )
    idempotency_key_ttl: Duration = setting(
        "Cache",
        "Time for which the result of a write with an `Idempotency-Key` header is retained for"
        " retries. Each retry with the same idempotency key restarts this period.",
        default=600.0,
        ge=1,
    )
    max_idempotency_keys: Integer = setting(
        "Cache",
        "Maximum number of idempotency keys retained per group. Their memory, about 180 bytes"
        " each, is also limited to 12.5% of the group's equal share of a node's capacity. Beyond"
        " either limit, the least recently used are discarded, and a retry with such a key is"
        " applied again.",
        default=100_000,
        ge=1,
    )

    heartbeat_interval: Duration = setting(
        "Raft", "Interval between a leader's heartbeats.", default=0.05, gt=0
    )
    election_timeout: Duration = setting(
        "Raft",
        "Time that a follower waits for a heartbeat before it starts an election. Each follower"
        " uses a random timeout between one and two times this value.",
        default=0.3,
        gt=0,
    )
    leader_placement: LeaderPlacement = setting(
        "Raft",
        "Strategy for placing group leaders. `spread` distributes the leaders evenly across the"
        " nodes. `follow` does the same, unless nearly all clients are connected to one node."
        " That node then leads every group of which it has a replica, which avoids forwarding."
        " `first` is like `follow`, except that it starts by making the first member the leader of"
        " all its groups. `first` is fastest when all nodes share a machine, and `raftcache demo`"
        " uses it.",
        default="follow",
    )
    reads: ReadMode = setting(
        "Raft",
        "Method by which a leader confirms its leadership before it serves a linearizable read."
        " With the value `quorum`, the leader contacts a majority, once for all pending reads."
        " With the value `lease`, it needs no round trip if a majority has responded within"
        " `lease_duration`. This is safe only while clock drift stays within `max_clock_drift`."
        " `lease` is faster, especially for Redis Cluster clients, but a crashed leader cannot"
        " be replaced until its lease has expired.",
        default="quorum",
    )
    lease_duration: Duration = setting(
        "Raft",
        "Duration of a leader lease. After a majority has confirmed its leadership, a leader may"
        " serve lease reads for this long without contacting the other replicas.",
        default=0.2,
        gt=0,
    )
    max_clock_drift: Annotated[float, ValueSyntax("FRACTION", "a fraction such as 0.05")] = setting(
        "Raft",
        "Maximum fraction by which one node's clock may run faster than another's. The"
        " correctness of lease reads and key expiration depends on this bound.",
        default=0.05,
        ge=0,
        lt=1,
    )
    max_in_flight: Integer = setting(
        "Raft",
        "Maximum number of batches that a leader replicates concurrently in one group.",
        default=3,
        ge=1,
        le=1000,
    )

    peer_bind: OptionalAddress = setting(
        "Network",
        "Address on which to listen for connections from other nodes.",
        default=None,
        shown_default="this node's advertised peer address",
    )
    http_bind: Binds = setting(
        "Network",
        "Comma-separated addresses on which to listen for HTTP clients. By default, the node"
        " listens on its advertised HTTP address, from the `members` or `address` setting. An"
        " entry of the form `HOST:PORT` replaces that listener, and uses TLS if `tls_cert_file`"
        " is set. Entries of the form `plain://HOST:PORT`, `tls://HOST:PORT` or `unix:/PATH` add"
        " listeners, and replace the default listener only if they use its port.",
        default=None,
        shown_default="this node's advertised HTTP address",
    )
    resp_bind: Binds = setting(
        "Network",
        "Addresses on which to listen for Redis clients, in the same format as `http_bind`.",
        default=None,
        shown_default="this node's advertised Redis address, if it has one",
    )
    memcached_bind: Binds = setting(
        "Network",
        "Addresses on which to listen for memcached clients, in the same format as `http_bind`.",
        default=None,
        shown_default="this node's advertised memcached address, if it has one",
    )
    unix_socket_mode: Mode = setting(
        "Network",
        "Permissions of Unix sockets, in octal as for chmod. Connecting requires write permission.",
        redis="unixsocketperm",
        default="660",
    )
    password: str | None = setting(
        "Network",
        "Password of the user named `default`. Redis clients send it with AUTH, HTTP clients"
        " with Basic authentication, and memcached clients in their first `set` command. It"
        " should be the same on all nodes. It is required if clients on other machines can"
        " connect, unless `allow_unauthenticated` is set. There is no flag for this setting,"
        " because command lines are visible to all local users.",
        default=None,
        min_length=1,
        repr=False,
        flag=False,
    )
    password_file: File = setting(
        "Network",
        "File that contains the password, as an alternative to the `password` setting. Every"
        " line is accepted as a valid password, which allows the password to be rotated without"
        " downtime.",
        default=None,
    )
    reload_interval: Duration = setting(
        "Network",
        "Interval at which the certificate, password, secret and user files are checked for"
        " changes. Changes take effect without a restart.",
        default=10.0,
        gt=0,
    )
    users_file: File = setting(
        "Network",
        "File that defines users and their permissions, one user per line, in the format of a"
        " Redis ACL file. It should be the same on all nodes, and is reloaded when it changes."
        " If this is set, ACL SETUSER is rejected and the replicated user table is ignored.",
        redis="aclfile",
        default=None,
    )
    acl_lease: Duration = setting(
        "Network",
        "Time for which a node trusts its copy of the ACL user table. The period restarts"
        " whenever the leader of group 0, which stores the table, confirms that the copy is"
        " current. If the period ends, the node rejects all requests that access keys. A revoked"
        " permission can remain usable for this long on a partitioned node.",
        default=5.0,
        ge=2,
    )
    allow_unauthenticated: Boolean = setting(
        "Network",
        "Allow clients on other machines to connect without a password. Anyone who can reach the"
        " node can then read, modify and delete all data. This has no effect if a password is"
        " set.",
        default=False,
    )
    allowed_hosts: HostNames = setting(
        "Network",
        "Comma-separated additional host names to accept in the HTTP Host header, such as the"
        " name of a load balancer. `.example.com` matches all names with that suffix, and *"
        " matches any name. IP addresses, member names, names in the node's certificate, names"
        " without a dot, and names that end in `.localhost`, `.internal` or `.cluster.local` are"
        " always accepted. Other names are rejected to prevent DNS rebinding attacks.",
        default=(),
        shown_default="none",
    )
    max_clients: Integer = setting(
        "Network",
        "Maximum number of concurrent client connections to this node. The value is reduced if"
        " the limit on open files is too low. At the limit, the node first closes connections"
        " that are unauthenticated or have sent no request, then idle HTTP connections. If there"
        " are none, new clients can run only administrative requests such as /healthz, /metrics,"
        " INFO and CLIENT LIST.",
        redis="maxclients",
        default=10_000,
        ge=1,
    )
    login_timeout: Duration = setting(
        "Network",
        "Maximum time for a client to authenticate after it connects, if authentication is"
        " required.",
        default=10.0,
        gt=0,
    )
    resp_timeout: Duration = setting(
        "Network",
        "Idle time after which a Redis client is disconnected. 0 disables the timeout. This"
        " corresponds to the `timeout` setting of Redis.",
        default=0.0,
        ge=0,
    )
    tcp_keepalive: Duration = setting(
        "Network",
        "Idle time after which TCP keepalive probes are sent to a client. A dead connection is"
        " closed after about twice this time. 0 disables keepalive.",
        default=300.0,
        ge=0,
    )
    readonly_staleness: Duration = setting(
        "Network",
        "Maximum staleness of the data that a Redis client reads after READONLY.",
        default=1.0,
        ge=0,
    )
    shutdown_grace: Duration = setting(
        "Network",
        "Maximum time that a node spends at shutdown on transferring leadership and completing"
        " requests in progress.",
        default=10.0,
        ge=0,
    )

    recovery_grace: Duration = setting(
        "Network",
        "Maximum time that a node delays its shutdown to protect data. In in-memory mode (the"
        " `memory` setting), the node waits until the other replicas of each of its groups form"
        " a majority. If `leave_on_stop` is set, it waits until its replicas have moved to other"
        " nodes. A second shutdown signal ends the wait.",
        default=30.0,
        ge=0,
    )

    tls_cert_file: File = setting(
        "TLS",
        "PEM file with the certificate that this node presents to clients, followed by any"
        " intermediate CA certificates. Setting this enables TLS on the node's advertised HTTP,"
        " Redis and memcached addresses.",
        redis="tls-cert-file",
        default=None,
    )
    tls_key_file: File = setting(
        "TLS",
        "PEM file with the private key for `tls_cert_file`.",
        redis="tls-key-file",
        default=None,
    )
    tls_ca_file: File = setting(
        "TLS",
        "PEM file with the CA certificates used to verify client certificates. The `raftcache`"
        " command-line tools also trust these CAs when they read this node's configuration.",
        redis="tls-ca-cert-file",
        default=None,
    )
    tls_crl_file: File = setting(
        "TLS",
        "File with a certificate revocation list for each CA in `tls_ca_file`. Clients with a"
        " revoked certificate are rejected, and their existing connections are closed.",
        default=None,
    )
    tls_auth_clients: AuthClients = setting(
        "TLS",
        "Whether clients must present a certificate issued by a CA in `tls_ca_file`. With the"
        " value `optional`, clients may connect without a certificate, but an invalid"
        " certificate is rejected.",
        redis="tls-auth-clients",
        default="no",
    )
    tls_only: Boolean = setting(
        "TLS",
        "Reject plaintext connections on TLS ports. Disable this temporarily to accept both"
        " kinds of connections while the clients of a running cluster migrate to TLS.",
        default=True,
    )
    tls_handshake_timeout: Duration = setting(
        "TLS",
        "Maximum time for a client to complete the TLS handshake after it connects.",
        default=10.0,
        gt=0,
    )
    max_tls_handshakes: Integer = setting(
        "TLS",
        "Maximum number of concurrent TLS handshakes. At the limit, the node makes room for a"
        " new handshake: it finds the client address with the most handshakes in progress, and"
        " aborts the oldest of them.",
        default=2000,
        ge=1,
    )

    log_level: LogLevel = setting("Logging", "Minimum severity of logged messages.", default="info")
    log_rate_limit: Integer = setting(
        "Logging",
        "Maximum sustained rate of each kind of log message, in messages per second. Bursts of"
        " up to 1000 messages are allowed. The next message that is logged reports how many were"
        " suppressed.",
        default=1,
        ge=1,
    )
    log_format: LogFormat = setting(
        "Logging",
        "Format of the log on standard error. `auto` selects `console` on a terminal and `json`"
        " otherwise.",
        default="auto",
    )
    traces_endpoint: Url = setting(
        "Logging",
        "URL of an OpenTelemetry collector (OTLP over HTTP) that receives spans for sampled HTTP"
        " requests and slow Redis commands. Requires the raftcache[traces] extra.",
        default=None,
    )
    audit_log: File = setting(
        "Logging",
        "File for the audit log, which may be `/dev/stdout`. A JSON line is appended for each"
        " login, failed login, denied request, and change to users or to the cluster. Changes"
        " are always recorded. The other events are rate limited per user, according to"
        " `log_rate_limit`.",
        default=None,
    )
    max_audit_log: Size = setting(
        "Logging",
        "Size at which the `audit_log` file is rotated. The file is renamed with the suffix"
        " `.1`, replacing the previous rotated file.",
        default=64 * 1024**2,
        ge=4096,
    )
