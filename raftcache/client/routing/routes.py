"""The client's copy of the slot map. It is only a hint, because any node forwards any request.

Writes go to a group's leader. Reads go to the replica that comes first in a random order of the
members, so clients spread over the replicas while each needs few connections.
"""

from collections.abc import Mapping
from typing import Any

from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Node
from raftcache.common.hash_tags import colocating, slot_of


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
        # In most small clusters, the key does not matter.
        self._only_leader = self._leaders[0] if len({*self._leaders}) == 1 else None
        self._only_reader = self._readers[0] if len({*self._readers}) == 1 else None

    def node_for(self, request: Request) -> Node | None:
        if request.retry is Retry.READ and b"?holder=" not in request.target:
            return self._only_reader or self._readers[self._group_of(request.first_key)]
        return self._only_leader or self._leaders[self._group_of(request.first_key)]

    def _group_of(self, key: bytes) -> int:
        return self._groups[slot_of(key, self._hashed_part)]
