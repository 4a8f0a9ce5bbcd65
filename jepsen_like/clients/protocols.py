"""Client factory and unsupported operations for each of raftcache's client protocols."""

from collections.abc import Callable
from typing import Final, NamedTuple

from jepsen_like.clients.http_client import HttpClient, VersionCache
from jepsen_like.clients.memcached_client import MemcachedClient
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import Client


class ClientProtocol(NamedTuple):
    client: Callable[[tuple[str, int], VersionCache], Client]
    unsupported: tuple[str, ...]
    """The entries of ``target.OPERATIONS`` that this protocol does not support."""


PROTOCOLS: Final = {
    "http": ClientProtocol(HttpClient, ("append", "order", "commands")),
    "resp": ClientProtocol(lambda address, _: RespClient(address, ifeq=True), ()),
    "memcached": ClientProtocol(MemcachedClient, ("stale", "txn", "append", "commands")),
}
