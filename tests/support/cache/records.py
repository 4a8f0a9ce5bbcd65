"""Sample data of every type, and its encoding as backup records."""

from raftcache.cache.engine.records import pages
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import Set
from tests.support.cache.commands import CLOCK_ORIGIN_MS, Server


def pages_of(server: Server) -> list[bytes]:
    entries = rows(server.machine.cache.table)
    return [*pages((key, x.value, x.date, x.flags) for key, x in entries)]


def contents(server: Server) -> dict[bytes, tuple[object, int, int]]:
    return {key: (x.value, x.date, x.flags) for key, x in rows(server.machine.cache.table)}


def filled(count: int) -> Server:
    """Return a server with a value of every type. Each collection has about ``count`` rows."""
    server = Server()
    numbers = range(1, count + 1)
    server.apply(Set(b"string", b"\xff\0", flags=7, at_ms=CLOCK_ORIGIN_MS + 50_000))
    server.apply(Set(b"\0db3:empty", b""))
    server.call("RPUSH", "list", *numbers, 1, 1)
    server.call("SADD", "numbers", *numbers)
    server.call("SADD", "set", *(f"m{n}" for n in numbers))
    server.call("HSET", "hash", *(arg for n in numbers for arg in (f"f{n}", n)))
    server.call("ZADD", "zset", "inf", "top", *(arg for n in numbers for arg in (n / 7, f"z{n}")))
    for number in numbers:
        server.call("XADD", "stream", f"{2**64 - 1}-{number}", "n", number, "n", "")
    server.call("XGROUP", "CREATE", "stream", "workers", "0")
    server.call("XGROUP", "CREATECONSUMER", "stream", "workers", "idle")
    server.call(
        "XREADGROUP", "GROUP", "workers", "ann", "COUNT", count - 1, "STREAMS", "stream", ">"
    )
    server.call("XDEL", "stream", f"{2**64 - 1}-2")  # the deleted entry stays pending
    server.call("XGROUP", "CREATE", "no entries", "early", "$", "MKSTREAM")
    return server
