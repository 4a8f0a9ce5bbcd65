"""Guards for peer connections. The patches mimic PySyncObj's transport."""

from typing import Final

from jepsen_like.guards.catalog import Guard, noop
from raftcache.raft.transport import secure_stream
from raftcache.raft.transport.handshake import Handshake
from raftcache.raft.transport.identity import Membership
from raftcache.raft.transport.link import PeerLink
from raftcache.raft.transport.peers import Peers
from raftcache.storage.member_file import MemberFile

GUARDS: Final = (
    Guard(
        "peer-authentication",
        ("network-pickles",),
        (11,),
        "any holder of a certificate can impersonate a member",
        ((secure_stream, "check_certificate", noop),),
    ),
    Guard(
        "frame-limit",
        ("network-pickles",),
        (11,),
        "a frame with a declared length of several gigabytes is buffered",
        ((PeerLink, "_check_length", noop),),
    ),
    Guard(
        "one-connection",
        ("network-pickles",),
        (1,),
        "a message on an old connection is handled after later messages on the new connection",
        ((Peers, "_close_older", noop),),
    ),
    Guard(
        "incarnation-order",
        ("amnesia", "network-pickles"),
        (1, 6),
        "a delayed connection from a node's previous process replaces the connection from its"
        " current process",
        ((Handshake, "_check_incarnation", noop),),
    ),
    Guard(
        "duplicate-node-id",
        (),
        (12,),
        "a second process with the same node ID displaces the healthy first one",
        ((Peers, "live_incarnation", lambda self, node: 0),),
    ),
    Guard(
        "cluster-id",
        (),
        (12,),
        "nodes of two clusters created from the same configuration connect to each other",
        (
            (Membership, "check_cluster", noop),
            (Peers, "on_cluster_info", noop),
        ),
    ),
    Guard(
        "incarnation-ack",
        (),
        (12,),
        "a node votes or acknowledges entries before its peers have recorded that it restarted,"
        " so a rollback of its data goes undetected",
        ((Peers, "_has_unacked_peers", lambda self: False),),
    ),
    Guard(
        "incarnation-fsync",
        (),
        (12,),
        "a power failure erases a node's record that a peer has restarted",
        ((MemberFile, "when_durable", lambda self, callback: callback()),),
    ),
    Guard(
        "stale-data-check",
        (),
        (12,),
        "a node restored from an older copy of its data helps elect a leader that lacks"
        " acknowledged writes",
        ((Membership, "has_lost_incarnation", lambda self, latest: False),),
    ),
)
