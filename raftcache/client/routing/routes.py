"""The client's copy of the slot map. It is only a hint, because any node forwards any request.

Writes go to a group's leader. Reads go to the replica that comes first in a random order of the
members, so clients spread over the replicas while each needs few connections.
"""

import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Node
from raftcache.common.hash_tags import colocating, slot_of

_match_key: Final = re.compile(rb"/v1/keys/([^/?]+)").match


class Routes:
    """The nodes for each group, from a response to ``GET /v1/cluster`` and the nodes by URL."""

    def __init__(self, status: Any, nodes: Mapping[str, Node]) -> None:
        self._hashed_part = colocating(status["colocate_prefixes"])
        self._groups = b"".join(
            bytes([group]) * (last + 1 - first) for first, last, group in status["slot_ranges"]
        )
        members = {x["id"]: x for x in status["members"] if x["connected"] and x["url"] in nodes}
        by_id = {name: nodes[member["url"]] for name, member in members.items()}
        ranked = sorted(by_id, key=lambda x: (bool(members[x]["degraded"]), by_id[x].rank))
        self._leaders = [by_id.get(each["leader"]) for each in status["placement"]]
        self._readers = [
            next((by_id[name] for name in ranked if name in each["replicas"]), None)
            for each in status["placement"]
        ]

    def node_for(self, request: Request) -> Node | None:
        key = request.first_key
        needs_leader = request.retry is not Retry.READ or b"?holder=" in request.target
        if found := _match_key(request.target):
            key = unquote_to_bytes(found[1])
        if not key:
            return None
        group = self._groups[slot_of(key, self._hashed_part)]
        return (self._leaders if needs_leader else self._readers)[group]
