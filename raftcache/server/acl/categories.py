"""The names that ACL rules can refer to, such as ``get`` and ``config|set``, and their categories.

HTTP and memcached requests are authorized under the name of the equivalent Redis command. The table
lists all Redis commands, supported or not, so that a rule has the same meaning whichever protocols
are loaded. A test compares it with the command declarations in ``compat.redis``.
"""

from collections.abc import Mapping
from typing import Final

CATEGORIES: Final = (
    *("keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap"),
    *("hyperloglog", "geo", "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous"),
    *("connection", "transaction", "scripting"),
)
"""Redis's ACL categories, in the order in which Redis lists them."""

_HTTP_ONLY: Final = {
    "admin slow dangerous": "backup metrics restore-backup",
    "slow dangerous": "lease",
}
_REDIS: Final = {
    "admin connection slow dangerous": "client|kill client|list client|no-evict client|pause"
    " client|unblock client|unpause",
    "admin fast dangerous": "lastsave role",
    "admin slow dangerous": "acl|deluser acl|dryrun acl|getuser acl|list acl|load acl|log acl|save"
    " acl|setuser acl|users bgrewriteaof bgsave cluster|addslots cluster|addslotsrange"
    " cluster|bumpepoch cluster|cancelslotmigrations cluster|count-failure-reports"
    " cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslot cluster|flushslots"
    " cluster|forget cluster|getslotmigrations cluster|meet cluster|migrateslots cluster|migration"
    " cluster|replicas cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch"
    " cluster|setslot cluster|slaves cluster|syncslots commandlog config|get config|resetstat"
    " config|rewrite config|set debug failover latency|doctor latency|graph latency|histogram"
    " latency|history latency|latest latency|reset module|list module|load module|loadex"
    " module|unload monitor pfdebug pfselftest psync replconf replicaof save shutdown slaveof"
    " slowlog|get slowlog|len slowlog|reset sync",
    "bitmap read fast": "bitfield_ro getbit",
    "bitmap read slow": "bitcount bitpos",
    "bitmap write slow": "bitfield bitop setbit",
    "connection fast": "asking auth echo hello ping quit readonly readwrite reset select"
    " sentinel|ckquorum sentinel|get-master-addr-by-name sentinel|help sentinel|master"
    " sentinel|masters sentinel|myid sentinel|replicas sentinel|sentinels sentinel|slaves",
    "connection slow": "client|caching client|getname client|getredir client|help client|id"
    " client|info client|no-touch client|reply client|setinfo client|setname client|tracking"
    " client|trackinginfo command command|count command|docs command|getkeys"
    " command|getkeysandflags command|help command|info command|list wait",
    "fast": "time",
    "geo read slow": "geodist geohash geopos georadius_ro georadiusbymember_ro geosearch",
    "geo write slow": "geoadd georadius georadiusbymember geosearchstore",
    "hash read fast": "hexists hexpiretime hget hlen hmget hpexpiretime hpttl hstrlen httl",
    "hash read slow": "hgetall hkeys hrandfield hscan hvals",
    "hash write fast": "hdel hexpire hexpireat hgetdel hgetex hincrby hincrbyfloat hmset hpersist"
    " hpexpire hpexpireat hset hsetex hsetnx",
    "hyperloglog read slow": "pfcount",
    "hyperloglog write fast": "pfadd",
    "hyperloglog write slow": "pfmerge",
    "keyspace read fast": "dbsize exists expiretime pexpiretime pttl touch ttl type",
    "keyspace read slow": "dump object|encoding object|freq object|idletime object|refcount"
    " randomkey scan",
    "keyspace read slow dangerous": "keys",
    "keyspace slow": "object|help",
    "keyspace write fast": "expire expireat move persist pexpire pexpireat renamenx unlink",
    "keyspace write slow": "copy del rename",
    "keyspace write slow dangerous": "flushall flushdb migrate restore restore-asking swapdb",
    "list read fast": "llen",
    "list read slow": "lindex lpos lrange",
    "list set sortedset read slow dangerous": "sort_ro",
    "list set sortedset write slow dangerous": "sort",
    "list write fast": "lpop lpush lpushx rpop rpush rpushx",
    "list write slow": "linsert lmove lmpop lrem lset ltrim rpoplpush",
    "list write slow blocking": "blmove blmpop blpop brpop brpoplpush",
    "pubsub fast": "publish spublish",
    "pubsub slow": "psubscribe pubsub|channels pubsub|numpat pubsub|numsub pubsub|shardchannels"
    " pubsub|shardnumsub punsubscribe ssubscribe subscribe sunsubscribe unsubscribe",
    "read slow": "memory|usage",
    "scripting slow": "eval eval_ro evalsha evalsha_ro fcall fcall_ro function|dump function|help"
    " function|kill function|list function|stats script|exists script|flush script|help"
    " script|kill script|load",
    "scripting write slow": "function|delete function|flush function|load function|restore",
    "set read fast": "scard sismember smismember",
    "set read slow": "sdiff sinter sintercard smembers srandmember sscan sunion",
    "set write fast": "sadd smove spop srem",
    "set write slow": "sdiffstore sinterstore sunionstore",
    "slow": "acl acl|cat acl|genpass acl|help acl|whoami client client|capa client|import-source"
    " cluster clusterscan cluster|countkeysinslot cluster|getkeysinslot cluster|help cluster|info"
    " cluster|keyslot cluster|links cluster|myid cluster|myshardid cluster|nodes cluster|shards"
    " cluster|slot-stats cluster|slots config config|help function latency latency|help lolwut"
    " memory memory|doctor memory|help memory|malloc-stats memory|purge memory|stats module"
    " module|help msetex object pubsub pubsub|help script script|debug script|show sentinel"
    " slowlog slowlog|help waitaof xackdel xdelex xgroup xinfo",
    "slow dangerous": "info",
    "sortedset read fast": "zcard zcount zlexcount zmscore zrank zrevrank zscore",
    "sortedset read slow": "zdiff zinter zintercard zrandmember zrange zrangebylex zrangebyscore"
    " zrevrange zrevrangebylex zrevrangebyscore zscan zunion",
    "sortedset write fast": "zadd zincrby zpopmax zpopmin zrem",
    "sortedset write fast blocking": "bzpopmax bzpopmin",
    "sortedset write slow": "zdiffstore zinterstore zmpop zrangestore zremrangebylex"
    " zremrangebyrank zremrangebyscore zunionstore",
    "sortedset write slow blocking": "bzmpop",
    "stream read fast": "xlen",
    "stream read slow": "xinfo|consumers xinfo|groups xinfo|stream xpending xrange xrevrange",
    "stream read slow blocking": "xread",
    "stream slow": "xgroup|help xinfo|help",
    "stream write fast": "xack xadd xautoclaim xclaim xdel xsetid",
    "stream write slow": "xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy"
    " xgroup|setid xtrim",
    "stream write slow blocking": "xreadgroup",
    "string read fast": "get mget strlen",
    "string read slow": "getrange lcs substr",
    "string write fast": "append decr decrby delex delifeq getdel getex getset incr incrby"
    " incrbyfloat increx setnx",
    "string write slow": "mset msetnx psetex set setex setrange",
    "transaction fast": "discard multi unwatch watch",
    "transaction slow": "exec",
}
COMMAND_CATEGORIES: Final[Mapping[str, frozenset[str]]] = {
    name: frozenset(categories.split())
    for categories, names in (*_HTTP_ONLY.items(), *_REDIS.items())
    for name in names.split()
}


def has_subcommands(name: str) -> bool:
    """Return whether ``name`` is a container command, such as ``config``."""
    return f"{name}|help" in COMMAND_CATEGORIES
