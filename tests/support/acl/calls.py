"""Sample calls of every Redis command, memcached command and HTTP endpoint.

A test checks that they cover the server's command tables. ``<l>`` stands for the list key of some
area, and similarly for the other types (``world.CREATE_COMMANDS``). ``<c>`` is the area's channel,
``<*>`` a pattern for its keys, and ``<c*>`` a pattern for its channels. ``!`` marks administrative
calls.
"""

import hashlib
from typing import Final

from tests.support.acl.world import SCRIPT

_SHA: Final = hashlib.sha1(SCRIPT.encode()).hexdigest()
_SHARED_ARGUMENTS: Final = {
    "get strlen getdel dump type ttl pttl expiretime pexpiretime persist bitcount watch": "<s>",
    "mget del unlink touch exists lcs rename": "<s> <n>",
    "renamenx copy": "<s> <none>",
    "set getset append": "<s> v",
    "setnx": "<none> v",
    "setex psetex": "<s> 100000 v",
    "mset": "<s> v <n> v",
    "msetnx": "<none> v",
    "substr getrange": "<s> 0 -1",
    "incr decr increx": "<n>",
    "incrby decrby incrbyfloat": "<n> 1",
    "expire pexpire": "<s> 100000",
    "expireat pexpireat": "<s> 1",
    "getbit bitpos": "<s> 1",
    "rpush lpush rpushx lpushx lpos": "<l> s",
    "rpop lpop llen": "<l>",
    "blpop brpop": "<none> <l> 0.01",
    "lrange ltrim": "<l> 0 1",
    "sadd srem sismember smismember": "<t> m",
    "scard smembers": "<t>",
    "srandmember spop": "<t> 2",
    "sdiff": "<t> <none>",
    "sunion sinter": "<t> <t>",
    "sdiffstore sunionstore sinterstore": "<none> <t> <t>",
    "sintercard": "2 <t> <t>",
    "zdiff": "2 <z> <none>",
    "zinter zunion zintercard": "2 <z> <z>",
    "zdiffstore zinterstore zunionstore": "<none> 2 <z> <z>",
    "zincrby zadd": "<z> 5 m",
    "zrem zscore zmscore zrank zrevrank": "<z> m",
    "zcard zpopmin": "<z>",
    "zpopmax zrandmember": "<z> 2",
    "bzpopmin bzpopmax": "<none> <z> 0.01",
    "zrangebylex zlexcount zremrangebylex": "<z> - +",
    "zrange zrevrange zremrangebyrank": "<z> 0 -1",
    "zrangebyscore zcount zremrangebyscore": "<z> 0 9",
    "hset hmset hsetnx": "<h> new v",
    "hdel hget hmget hexists hstrlen": "<h> f",
    "hincrby hincrbyfloat": "<h> n 1",
    "hlen hgetall hkeys hvals": "<h>",
    "hgetdel httl hpttl hexpiretime hpexpiretime hpersist": "<h> FIELDS 1 f",
    "geopos geohash": "<g> m",
    "georadius georadius_ro": "<g> 1 1 100 km",
    "georadiusbymember georadiusbymember_ro": "<g> m 100 km",
    "pfcount pfmerge": "<none> <p>",
    "sort sort_ro": "<l> BY nosort GET <*>",
    "publish spublish": "<c> hello",
    "subscribe ssubscribe": "<c> <c>",
    "eval eval_ro": f'"{SCRIPT}" 1 <s>',
    "evalsha evalsha_ro": f"{_SHA} 1 <s>",
    "randomkey dbsize flushall flushdb info time ping quit reset hello readonly readwrite"
    " asking multi unwatch unsubscribe punsubscribe sunsubscribe command": "",
}
_OTHERS: Final = """
    set <s> v GET; set <s> v XX GET KEEPTTL; set <s> v EX 100; set <none> v NX; getex <s> EX 100
    getex <s>; setrange <s> 0 v; delifeq <s> v; delex <s>; setbit <s> 1 0; move <s> 2
    move <none> 2; copy <s> <s> DB 2 REPLACE; copy <l> <h> REPLACE; copy <s> <s> DB OTHER REPLACE
    move <s> OTHER; rename <l> <none>; restore <s> 0 DUMPED REPLACE; object encoding <s>
    object refcount <s>; object idletime <s>; memory usage <s>; bitop OR <none> <s> <none>
    bitfield <s> GET u8 0; bitfield <s> SET u8 0 1; bitfield_ro <s> GET u8 0
    lmpop 2 <none> <l> LEFT; blmpop 0.01 2 <none> <l> LEFT; rpoplpush <l> <l>; lindex <l> 0
    brpoplpush <l> <none> 0.01; lmove <l> <none> LEFT LEFT; blmove <l> <l> LEFT RIGHT 0.01
    lset <l> 0 v; linsert <l> BEFORE s v; lrem <l> 0 s; sscan <t> 0; smove <t> <none> m
    zmpop 2 <none> <z> MIN; bzmpop 0.01 2 <none> <z> MIN; zscan <z> 0; zrevrangebylex <z> + -
    zrevrangebyscore <z> 9 0; zrangestore <none> <z> 0 -1; hscan <h> 0; hrandfield <h> 2 WITHVALUES
    xadd <x> * f v; xlen <x>
    xtrim <x> MAXLEN 0; xdel <x> 1-1; xsetid <x> 9-9; xrange <x> - +; xrevrange <x> + -
    xread STREAMS <x> <x> 0 0; xread BLOCK 10 STREAMS <x> 0; xreadgroup GROUP g c STREAMS <x> >
    xreadgroup GROUP streams c STREAMS <x> >; xgroup create <x> new 0; xgroup destroy <x> g
    xgroup createconsumer <x> g new; xgroup delconsumer <x> g c; xgroup setid <x> g 0
    xack <x> g 1-1; xclaim <x> g d 0 1-1; xautoclaim <x> g d 0 0; xpending <x> g
    xinfo stream <x> FULL; xinfo groups <x>; xinfo consumers <x> g; geoadd <g> 2 2 new
    geodist <g> m m; georadius <g> 1 1 100 km STORE <none>; pfadd <p> new
    georadiusbymember <g> m 100 km STOREDIST <none>; geosearch <g> FROMMEMBER m BYRADIUS 100 km
    geosearchstore <none> <g> FROMMEMBER m BYRADIUS 100 km; sort <l> ALPHA STORE <none>
    sort <l> BY nosort GET <*> STORE <none>; sort <l> ALPHA BY <*>
    sort <l> ALPHA STORE own:1 STORE <none>; georadius <g> 1 1 100 km STORE own:1 STORE <none>
    scan 0 COUNT 100; keys *; echo v; select 1; wait 0 0; auth nobody nothing; exec; discard
    psubscribe <c*>; psubscribe *; pubsub channels; pubsub numsub a:c; cluster nodes
    cluster getkeysinslot 1 10; client getname; client tracking on bcast; acl whoami; acl cat
    script exists 0; memory stats; sentinel masters; zadd <z> INCR 1 m
    !monitor; !slowlog get; !latency reset; !config get *; !config set maxmemory 1mb; !shutdown
    !client kill TYPE pubsub; !client pause 100000; !client list; !module list
    !acl setuser user ~* +@all; !acl deluser user; !acl list; !acl getuser default; !acl log; !role
    !acl dryrun default get a:s; !acl load; !acl save; !acl users; !lastsave
"""
REDIS: Final = [
    *(
        f"{name} {rest}".strip()
        for names, rest in _SHARED_ARGUMENTS.items()
        for name in names.split()
    ),
    *(call.strip() for line in _OTHERS.strip().splitlines() for call in line.split(";")),
]
"""Redis calls. ``OTHER`` stands for the other database, and ``DUMPED`` for a ``DUMP`` payload."""

MEMCACHED: Final = {
    **{f"{verb} <s> <n>": "get" for verb in ("get", "gets")},
    **{f"{verb} 100 <s> <n>": "getex" for verb in ("gat", "gats")},
    **{f"{verb} <s> 0 0 1\r\nv": "set" for verb in ("set", "replace")},
    **{f"{verb} <s> 0 0 1\r\nv": "append" for verb in ("append", "prepend")},
    "add <none> 0 0 1\r\nv": "set",
    "cas <s> 0 0 1 VERSION\r\nv": "set",
    "set <s> 0 0 1 noreply\r\nv": "set",
    "set <s> 0 0 HUGE": "set",
    "incr <n> 1": "incrby",
    "decr <n> 1": "decrby",
    "touch <s> 100": "expire",
    "delete <s>": "del",
    "delete <s> noreply": "del",
    "flush_all": "flushall",
    "flush_all 1": "flushall",
    "stats": "info",
    "!stats reset": "config",
    "!stats conns": "client",
    **dict.fromkeys(("version", "mn", "verbosity 1"), ""),
    "mg <s> v t c": "get",
    "mg <s64> b v": "get",
    "mg <s> v T100": "getex",
    "mg <none> v N100": "set",
    "mg <s> v R99999999": "get",
    "ms <s> 1 T100\r\nv": "set",
    "ms <s64> 1 b\r\nv": "set",
    "ms <s> 1 MP\r\nv": "append",
    "ms <s> 1 I C1\r\nv": "set",
    "md <s>": "del",
    "md <s> I T100": "del",
    "ma <n> v": "incrby",
    "ma <n> v MD": "decrby",
    "ma <none> v N100 J5": "incrby",
    "me <s>": "get",
}
"""memcached calls, with the Redis command under which each is authorized."""

_BATCH: Final = "POST /v1/batch "
HTTP: Final = {
    "GET /v1/keys/<s>": "get",
    "HEAD /v1/keys/<s>": "get",
    "GET /v1/keys/<s>?consistency=stale&max_staleness=9s": "get",
    "GET /v1/keys/<s>?consistency=linearizable&timeout=5s": "get",
    "GET /v1/keys/<none>?recache=5s&recache_owner=1": "set",
    "PUT /v1/keys/<s> v": "set",
    "PUT /v1/keys/<s>?ttl=100 v": "set",
    "PUT /v1/keys/<none>?keep_ttl=true&flags=1 v": "set",
    "POST /v1/keys/<s>/release?recache_token=1&recache_owner=1": "set",
    "DELETE /v1/keys/<s>": "del",
    "POST /v1/keys/<n>/incr?by=2&ttl=100&min=0&max=9223372036854775807": "incrby",
    "PUT /v1/keys/<s>?fencing_token=1 v": "set",
    "PUT /v1/keys/<s>?recache_token=1 v": "set",
    "DELETE /v1/keys/<s>?fencing_token=1": "del",
    "POST /v1/keys/<n>/incr?fencing_token=1": "incrby",
    "POST /v1/keys/<s>/expire?ttl=100&fencing_token=1": "expire",
    "POST /v1/keys/<s>/expire?ttl=100": "expire",
    "GET /v1/keys?prefix=a&limit=50&cursor=YQA": "scan",
    "GET /v1/keys?prefix=&values=true&encoding=auto": "scan",
    "GET /v1/keys?prefix=&metadata=true": "scan",
    "GET /v1/usage?prefix=&limit=5": "scan",
    "DELETE /v1/keys?prefix=<s>": "del",
    "GET /v1/keys/<s>?wait=1s": "get",
    "HEAD /v1/watch?key=<s>": "get",
    "HEAD /v1/watch?prefix=<s>&cursor=": "get",
    f"GET /v1/keys/<s>?holder={'0' * 32}.n1": "get",
    "!GET /v1/leases": "lease",
    "POST /v1/flush?locks=true": "flushall",
    _BATCH + '[{"op":"get","key":"own:1"},{"op":"get","key":"<s>"}]': "get",
    f'POST /v1/batch/get?holder={"0" * 32}.n1 {{"keys_base64":["b3duOjE=","<s64>"]}}': "get",
    'POST /v1/batch/get {"keys_base64":["b3duOjE=","<s64>"]}': "get",
    'POST /v1/batch?encoding=auto [{"op":"get","key_base64":"<s64>"}]': "get",
    _BATCH + '[{"op":"set","key":"<s>","value":"v"}]': "set",
    _BATCH + '[{"op":"delete","key":"<s>"},{"op":"delete","key":"<n>"}]': "del",
    _BATCH + '{"atomic":true,"operations":[{"op":"incr","key":"<n>"}]}': "incrby",
    _BATCH + '{"atomic":true,"operations":[{"op":"check","key":"<s>","if_exists":true}]}': "get",
    _BATCH + '[{"op":"expire","key":"<s>","ttl":"9s"}]': "expire",
    'POST /v1/commands ["DBSIZE"]': "dbsize",
    "GET /v1/cluster": "cluster",
    "GET /v1/cluster/overview": "info",
    "GET /ui": "info",
    "GET /metrics": "metrics",
    "GET /openapi.json": "command",
    "GET /": "",
    "GET /docs": "command",
    "HEAD /docs/swagger-ui-bundle.js": "command",
    "HEAD /docs/swagger-ui.css": "command",
    "GET /healthz": "",
    "GET /readyz?replicated=false&compared=false&fast=false": "",
    "!POST /v1/backups": "backup",
    "!GET /v1/backups/1?group=0&node=n1&page=0": "backup",
    "!PUT /v1/backups/1": "backup",
    "!DELETE /v1/backups/1": "backup",
    "!GET /v1/restore": "restore-backup",
    "!POST /v1/restore?session=a&time=1&evict=true page": "restore-backup",
    "!PUT /v1/restore/version?version=1": "restore-backup",
    "!PUT /v1/restore/users?replace=true&version=0&overwrite=true []": "acl",
    "!POST /v1/cluster/groups/0/skip-entry?index=7&keep_partial=true&force=true": "cluster",
    "!POST /v1/cluster/bootstrap": "cluster",
    "!POST /v1/cluster/force-recovery?without=n2,n3&tokens=0.a": "cluster",
    "!DELETE /v1/cluster/members/n3?allow_under_replication=true": "cluster",
    "!POST /v1/cluster/groups/0/transfer?to=n2": "cluster",
}
"""HTTP calls (method, target and body), with the Redis command under which each is authorized
(docs/reference/http-api.md).
"""
