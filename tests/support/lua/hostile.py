"""Scripts that try to crash or stall the interpreter. Each gets ``BIG`` as ``ARGV[1]``."""

BIG = b"a" * 1_000_000

_MANY = "local t = {} for i = 1, 7000 do t[i] = ARGV[1] end "
_BOMB = "local t = {} for i = 1, 50 do t = {t, t} end "
_SPARSE = "local t = {1, 2, 3, 4, " + "".join(f"[{5 * 2**n}] = 1, " for n in range(28)) + "} "
"""A table with 32 elements whose length is more than 600 million."""
_ZEROS = "local s = ('\\0'):rep(4e6) "
_COLLIDING = (
    "local t = {} for i = 1, 7800 do"
    " t[i] = '\\218\\1\\244' .. ('x'):rep(496) .. string.char(i % 256, i / 256) .. 'yy' end"
    " local s = table.concat(t) "
)
"""A sequence of 7,800 MessagePack strings that have the same hash in Lua."""


def crowd(count: int) -> str:
    """Return code that creates ``count`` strings in the same hash chain as the string ``1``."""
    return (
        f"local held = {{'1'}} for i = 1, {count} do held[i + 1] = ('%cb%cnxmxX'):format("
        "1 + i % 255, 1 + i / 255) .. ('x'):rep(24) end "
    )


_ONES = "local t = {} for i = 1, 2^18 do t[i] = 1 end "
_SELF = "local t = {} for i = 1, 30000 do t[i] = t end "
MANY_LOCALS = (
    f"function f({'a,' * 198}a) " * 150
    + f"function f() return {{{'1,' * 16_400}{'b,' * 15_000}}} end"
    + " end" * 150
)
"""A source that makes the compiler search 30,000 local variables for each of 15,000 names."""

ENDLESS = {
    "loop": "while true do end",
    "loop in pcall": "while true do pcall(function() while true do end end) end",
    "tail calls": "local function f() return f() end f()",
    "recursive pcall": "local f f = function() pcall(f) pcall(f) end f()",
    "error handler": "xpcall(function() while true do end end, function() while true do end end)",
    "handler of a stack overflow": (
        "local function f() return 1 + f() end xpcall(f, function() while true do end end)"
    ),
    "loop at the C stack limit": (
        "local function f() if not pcall(f) then while true do pcall(f) end end end f()"
    ),
    "failing commands": "while true do pcall(redis.call, 'GET', 'x') end",
    "metamethod": "return setmetatable({}, {__index = function() while true do end end}).x",
    "coroutines": "while true do pcall(coroutine.wrap(function() while true do end end)) end",
    "reader": "while true do load(function() while true do end end) end",
    "pattern": "return string.find(ARGV[1], ('a*'):rep(30) .. 'b')",
    "lazy pattern": "return string.find(('a'):rep(3000), '.-.-.-.-b')",
    "optional items": "return ('a'):rep(60):match(('a?'):rep(60) .. ('a'):rep(60))",
    "pattern recursion": "return ARGV[1]:find(('.?'):rep(9e5))",
    "iterator": "for _ in ARGV[1]:gmatch('a*a*b') do end",
    "balanced": "return ('('):rep(1e6):gsub('%b()', '')",
    "doubling": "local s = 'x' while true do s = s .. s end",
    "repetition": "return string.rep('x', 1e9)",
    "tables": "local t = {} while true do t[#t + 1] = {} end",
    "caught errors": (
        "local t = {} while true do t[#t + 1] = select(2, pcall(error, ARGV[1] .. #t)) end"
    ),
    "caught memory errors": "while true do pcall(string.rep, ARGV[1], 1000) end",
    "reply bomb": _BOMB + "return t",
    "JSON bomb": _BOMB + "return cjson.encode(t)",
    "MessagePack bomb": "local t = {} for i = 1, 9 do t[i] = t end return cmsgpack.pack(t)",
    "long reply": _MANY + "return t",
    "long command": _MANY + "return redis.call('SET', unpack(t))",
    "long concatenation": _MANY + "return table.concat(t)",
    "long JSON": _MANY + "return cjson.encode(t)",
    "JSON tables": "return cjson.decode('[' .. ('[],'):rep(1e6) .. '1]')",
    "replacement": "return string.gsub(ARGV[1], '.', ARGV[1])",
    "comparisons": _ZEROS + "while s <= s do end",
    "coercions": "local s = ('0'):rep(4e6) while s + s do end",
    "hashes": "while true do redis.sha1hex(ARGV[1]) end",
    "JSON instances": "local t = {} while true do t[#t + 1] = cjson.new() end",
}
"""Scripts that only a limit can stop."""

SLOW = {
    "empty repetition": "return string.rep('', 2^31 - 1)",
    "empty replacement": "return ARGV[1]:gsub('(b*)', ('%1'):rep(1e5))",
    "plain search": "return ARGV[1]:find(('a'):rep(5e5) .. 'b', 1, true)",
    "longest quadratic match": "for n = 500, 1100, 10 do ('a'):rep(n):find('[%w_]*b') end",
    "longest linear match": "for n = 1e5, 7e5, 1e5 do ('a'):rep(n):gsub('', '') end",
    "replacement by a library": "return ('1'):rep(4e5):gsub('.', cjson.decode)",
    "insertion far below 1": "table.insert({}, -2^31 + 1, 1)",
    "insertion into a sparse table": _SPARSE + "table.insert(t, 1, 1)",
    "removal from a sparse table": _SPARSE + "table.remove(t, 1)",
    "iteration over a sparse table": _SPARSE + "table.foreachi(t, math.randomseed)",
    "sort of a sparse table": _SPARSE + "table.sort(t, rawequal)",
    "sort of long strings": _ZEROS + "local t = {} for i = 1, 999 do t[i] = s end table.sort(t)",
    "concatenation of numbers": (
        "local t = {} for i = 1, 2^18 do t[i] = 1e308 / i end return #table.concat(t)"
    ),
    "format": "return ('%99.99f'):rep(7000):format(unpack((function() local t = {}"
    " for i = 1, 7000 do t[i] = 1e308 end return t end)()))",
    "colliding strings": (
        "local t, s = {}, ('x'):rep(1000)"
        " for i = 1, 1e6 do t[i] = s .. string.char(i % 256, i / 256 % 256, i / 65536) .. 'y' end"
    ),
    "colliding keys": "local t = {} for i = 1, 3e5 do t[2^52 + i * (2^19 - 1) % 2^32] = 1 end",
    "repeated rehash": (
        "local t = {} local function key(i) return 2^52 + i * 4095 end"
        " for i = 1, 4096 do t[key(i)] = 1 end"
        " for i = 1, 1e5 do t[key(i)] = nil t[key(i + 4096)] = 1 end"
    ),
    "many arguments": "local function f(...) bit.bor(1, ...) return f(0.1, ...) end"
    " f(ARGV[1]:byte(1, 7900))",
    "JSON escapes": _ZEROS + "return #cjson.encode(s)",
    "JSON numbers": "return #cjson.decode('[' .. ('1,'):rep(131000) .. '1]')",
    "sparse JSON": "cjson.encode_sparse_array(false, 0) return cjson.encode({[2^40] = 1})",
    "MessagePack headers": "return cmsgpack.unpack(('\\220\\255\\255'):rep(5000))",
    "MessagePack elements": "return #cmsgpack.unpack('\\221\\0\\61\\9\\0' .. ('\\1'):rep(4e6))",
    "struct fields": "return struct.size(('b '):rep(2e6))",
    "struct padding": "return #struct.pack('!32' .. ('xs'):rep(7000), ARGV[1]:byte(1, 7000))",
    "chain of conditions": "local a return " + "a or " * 13_000 + "a",
    "longest chain of conditions": "local a return " + "a or " * 1999 + "a",
    "chain of branches": "local a if a then " + "elseif a then " * 4500 + "end",
    "colliding constants": "return {" + ",".join(str(2**52 + 4095 * n) for n in range(3800)) + "}",
    "local variables": MANY_LOCALS,
    **{
        f"{name} after {count} colliding strings": crowd(count) + code
        for count in (1000, 16_000)
        for name, code in {
            "captures": "('1'):rep(999):gsub('(1)', ('%1'):rep(1200))",
            "most captures": "for i = 1, 99 do ('1'):rep(999):gsub('(1)', '%1') end",
            "numbers": _ONES + "table.concat(t) table.concat(t)",
            "format": _ONES + "for i = 1, 3 do ('%s'):rep(7900):format(unpack(t, 1, 7900)) end",
        }.items()
    },
    "colliding long strings": (
        "local s, t = ('x'):rep(8192), {} local long = s:rep(500) long:lower()"
        " for i = 1, 2500 do t[i] = s:sub(5) .. string.char(i % 256, i / 256) .. 'xx' end"
        " long:lower()"
    ),
    "weak tables": (
        "local weak, t = {}, {} for i = 1, 1e4 do t[i] = setmetatable({}, weak) end"
        " weak.__mode = ('x'):rep(2e6) .. 'k' for i = 1, 3e5 do t[0] = {} end"
    ),
    "most weak tables": (
        "local weak, t = {}, {} for i = 1, 64 do t[i] = setmetatable({}, weak) end"
        " weak.__mode = ('x'):rep(4e6) .. 'k' for i = 1, 3e5 do t[0] = {} end"
    ),
    "colliding struct fields": _COLLIDING + "struct.unpack(('c503'):rep(7800), s)",
    "colliding MessagePack values": _COLLIDING + "cmsgpack.unpack(s)",
    "empty captures": "return ('a'):rep(999):gsub('(b?)', ('%1'):rep(4990))",
    "references in JSON": _SELF + "cjson.encode(t)",
    "references in MessagePack": _SELF + "cmsgpack.pack(t)",
    "nested source": "return " + "(" * 30_000,
    "deep C stack": "local function f() ('a'):gsub('.', f) end f()",
    "garbage": "local t = {} for i = 1, 2^18 do t[i] = {i} end for i = 1, 1e6 do t[1] = {} end",
}
"""Scripts that may end by themselves, but could keep the interpreter in C code for a long time."""

EXPLOITS = {
    "CVE-2014-5461": "local function f(" + "a, " * 190 + "...) end f()",
    "CVE-2015-4335": "return loadstring(string.dump(function() end))",
    "CVE-2018-11218": "return #cmsgpack.pack(('x'):rep(7000):byte(1, -1))",
    "CVE-2018-11218, unpack": "return cmsgpack.unpack(('\\145'):rep(1e5))",
    "CVE-2018-11219": "return struct.unpack('bc0', '\\255')",
    "CVE-2020-14147": "return struct.pack('>I2147483648', '10')",
    "CVE-2022-0543": "return package.loadlib('liblua5.1.so.0', 'luaopen_io')",
    "CVE-2022-24735": "setmetatable(_G, nil) redis.call = function() end",
    "CVE-2022-24736": "rawset(_G, '__redis__err__handler', 1) error({})",
    "CVE-2022-24834": "return #cjson.encode(('\\0'):rep(1e4)) + cmsgpack.unpack('\\219\\255\\255')",
    "CVE-2024-31449": "return bit.tohex(65535, -2147483648)",
    "CVE-2024-46981": "getmetatable(newproxy(true)).__gc = function() end",
    "CVE-2025-46817": "return {unpack({1, 2, 3}, -2, 2147483647)}",
    "CVE-2025-46817, lowest": "return {unpack({1, 2, 3}, -2147483648, -2)}",
    "CVE-2025-46817, wrapped": "return {unpack({1, 2, 3}, 2^32, 2^31 - 1)}",
    "CVE-2025-46818": "getmetatable('').__index = function() end",
    "CVE-2025-46818, null": "getmetatable(cjson.null).__gc(cjson.null) return cjson.null.x",
    "CVE-2025-46819": "return loadstring('return [' .. ('='):rep(1e6) .. '[')",
    "CVE-2025-46819, source": "return [" + "=" * 60_000 + "[",
    "CVE-2025-49844": """
        for i = 1, 3000 do
            local chunk = loadstring(('local a = {} '):rep(20) .. 'error(1)', '=' .. ('n'):rep(i))
            assert(select(2, pcall(chunk)):find('^n'))
        end""",
    "finalizer at the C stack limit": """
        local function descend(n)
            if n > 0 then return pcall(descend, n - 1) end
            for i = 1, 6000 do redis.status_reply('a') end
        end
        for depth = 194, 198 do pcall(cjson.decode, '?') descend(depth) end""",
    "error in a finalizer": """
        local proxy = newproxy(true)
        getmetatable(proxy).__gc = error
        for i = 1, 3000 do newproxy(proxy) pcall(cjson.decode, '[[], [], [], []]') end""",
}
"""Triggers for the published vulnerabilities of Lua 5.1 and of Redis's Lua libraries, and for Lua
errors inside Python callbacks.
"""
