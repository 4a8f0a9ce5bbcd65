"""The contents of the backups of earlier builds.

In ``tests/tools/backup/data``, ``COMMIT.backup`` is the backup of a node of that commit after
``fill``. ``COMMIT.json`` is what ``read_contents`` returned for it once the brief TTLs had ended.
"""

import contextlib
from hashlib import sha256

import redis
from pymemcache.client.base import Client as Memcached

FAR_MS = 4_000_000_000_000
BRIEF_MS = 10_000
ROWS = 1100
"""More than one record holds."""

_COMMANDS = (
    "SET string text",
    "INCRBY counter 41",
    "SETBIT bits 17 1",
    "PFADD visitors a b c",
    "GEOADD places 13.4 52.5 Berlin",
    "HSET hash a 1 b 2",
    "RPUSH list a b a",
    "SADD numbers 1 2 3",
    "SADD set a b",
    "ZADD zset 1.5 a -inf b",
    "XADD stream 1-1 f v",
    "XADD stream 2-1 f v g w",
    "XADD stream 3-1 f v",
    "XDEL stream 3-1",
    "XGROUP CREATE stream workers 0",
    "XREADGROUP GROUP workers ann COUNT 1 STREAMS stream >",
    "XGROUP CREATE empty-stream idle $ MKSTREAM",
)
_USERS = (
    "ACL SETUSER ann on >sesame %R~string &news:* +get +@hash -hdel (~list +lrange)",
    "ACL SETUSER bob off >other ~* +@all -@dangerous",
)
_IF_SUPPORTED = (
    "ACL SETUSER cat on >third db=1 cert=cat.example ~* +@read",
    "ACL SETUSER dan on >fourth ~* +get +hexpire +function|load -fcall (~a +set +httl)",
    f"HPEXPIREAT dated-fields {FAR_MS} FIELDS 1 late",
    f"HPEXPIRE dated-fields {BRIEF_MS} FIELDS {ROWS} {' '.join(map(str, range(ROWS)))}",
    f"HPEXPIRE brief-fields {BRIEF_MS} FIELDS 1 only",
)
_READS = {
    b"string": "GET {}",
    b"hash": "HGETALL {}",
    b"list": "LRANGE {} 0 -1",
    b"set": "SMEMBERS {}",
    b"zset": "ZRANGE {} 0 -1 WITHSCORES",
    b"stream": "XINFO STREAM {} FULL COUNT 0",
}


def connect(address, database=0):
    return redis.Redis.from_url(f"redis://{address}/{database}", protocol=2)


def fill(resp, memcached):
    for database in (0, 1, 15):
        with connect(resp, database) as client:
            for line in _COMMANDS:
                client.execute_command(*line.split())
            for key in client.keys() if database == 1 else ():
                client.pexpireat(key, FAR_MS)
    with connect(resp) as client:
        rows = dict.fromkeys(range(ROWS), 1)
        client.set("binary", bytes(range(256)))
        client.set("brief", "", px=BRIEF_MS)
        client.set("lock:held", "owner", pxat=FAR_MS)
        client.rpush("long-list", *rows)
        client.sadd("long-set", *rows)
        client.zadd("long-zset", rows)
        client.hset("long-hash", mapping=rows)
        client.hset("dated-fields", mapping=rows | {"late": 1, "lasting": 1})
        client.hset("brief-fields", "only", 1)
        for line in _USERS:
            client.execute_command(*line.split())
        for line in _IF_SUPPORTED:
            with contextlib.suppress(redis.ResponseError):
                client.execute_command(*line.split())
        with contextlib.suppress(redis.ResponseError):
            client.function_load("#!lua name=tools\nredis.register_function('f', function() end)")
    with contextlib.closing(Memcached(memcached)) as client:
        client.set("flagged", b"1", flags=70_000, noreply=False)


def _describe(client, key):
    kind = client.type(key)
    value = client.execute_command(*_READS[kind].format(key.decode()).split())
    if kind == b"stream":  # without the fields that describe Redis's storage
        value = dict(zip(value[::2], value[1::2], strict=True))
        value = {name: x for name, x in value.items() if not name.startswith(b"radix")}
    elif kind in (b"hash", b"set"):
        value = sorted(value.items() if kind == b"hash" else value)
    text = repr(value)
    if len(text) > 1000:
        text = sha256(text.encode()).hexdigest()
    return f"{kind.decode()} {client.pexpiretime(key)} {text}"


def read_contents(resp, memcached):
    """Return each key's type, expiration time and value, the memcached flags and the users."""
    found = {}
    for database in range(16):
        with connect(resp, database) as client:
            for key in sorted(client.keys()):
                found[f"{database} {key.decode()}"] = _describe(client, key)
    with contextlib.closing(Memcached(memcached)) as client:
        found["flags"] = client.raw_command("get flagged", "END\r\n").decode()
    with connect(resp) as client:
        return found | {f"user {line.split()[1]}": line for line in client.acl_list()}
