"""Guards of connections between nodes, and what PySyncObj's transport does instead."""

from __future__ import annotations

from typing import Any, Final

from jepsen_like.guards.catalogue import Guard
from raftcache.raft.transport import secure_stream
from raftcache.raft.transport.identity import Membership
from raftcache.raft.transport.peers import Link, Peers
from raftcache.storage.member_file import MemberFile


def _nothing(*_arguments: Any, **_more: Any) -> None:
    pass


GUARDS: Final = (
    Guard(
        "peer-authentication",
        ("network-pickles",),
        (11,),
        "anybody with a certificate who claims to be a member is treated as one",
        ((secure_stream, "check_certificate", _nothing),),
    ),
    Guard(
        "frame-limit",
        ("network-pickles",),
        (11,),
        "a frame that announces gigabytes is buffered",
        ((Link, "_check_length", _nothing),),
    ),
    Guard(
        "one-connection",
        ("network-pickles",),
        (1,),
        "a message on an old connection is handled after later ones on the new connection",
        ((Peers, "_end_older", _nothing),),
    ),
    Guard(
        "incarnation-order",
        ("amnesia", "network-pickles"),
        (1, 6),
        "a late connection of a dead process replaces that of the restarted one",
        ((Peers, "_check_incarnation", _nothing),),
    ),
    Guard(
        "living-peer",
        (),
        (12,),
        "a second process with a node's id replaces the first, which is healthy",
        ((Peers, "living", lambda self, node: 0),),
    ),
    Guard(
        "cluster-id",
        (),
        (12,),
        "clusters made from the same template mix",
        (
            (Membership, "check_cluster", _nothing),
            (Peers, "hear_cluster", _nothing),
        ),
    ),
    Guard(
        "noted-start",
        (),
        (12,),
        "a node promises what nobody misses when its data are replaced by a copy made before its"
        " last start",
        ((Peers, "_awaits_others", lambda self: False),),
    ),
    Guard(
        "start-on-disk",
        (),
        (12,),
        "who has heard that a node has started forgets it with the next power failure",
        ((MemberFile, "when_durable", lambda self, then: then()),),
    ),
    Guard(
        "known-starts",
        (),
        (12,),
        "a node whose data were restored from a copy helps to elect a leader without acknowledged"
        " writes",
        ((Membership, "has_forgotten", lambda self, latest: False),),
    ),
)
