"""A grammar-based generator of hostile Lua scripts.

A script is a sequence of statements, each in its own ``pcall``, so that an error does not end it.
The statements pass extreme values to every operator and library function.
"""

import random
import re

_SYMBOL = re.compile(r"<(\w+)>")
_MAX_DEPTH = 7

RULES = {
    name: alternatives.split(" | ")
    for name, alternatives in {
        "variable": "a | b | c | d",
        "size": "0 | 1 | 2 | 7 | 40 | 200 | 900 | 4096 | 7900 | 1e5 | 2^18 | 1e6 | 4e6",
        "number": "<size> | <size> | -1 | 0.1 | 2^31 | 2^31 - 1 | -2^31 | 2^53 | 1e308 | 1/0 | 0/0"
        " | #<table> | #<string>",
        "unit": r"'a' | '\0' | '1' | '(' | 'ab,' | '[' | '{\"a\":' | '\145' | '\220\255' | '%s'"
        r" | '%1' | '%q' | 'i4' | 'c0' | '\255' | '\129\161' | '\146\1' | '\203' | ''",
        "item": "a | . | %w | %z | [^,] | [%w_] | [a-z | %b() | %f[a] | (.) | () | %1 | b | ( | %",
        "repeat": " | * | * | + | - | ?",
        "items": "<item><repeat> | <item><repeat><items> | <item><repeat><items>",
        "pattern": "'<items>' | '^<items>' | '<items>$' | '<items>b' | ('<items>'):rep(<size>)",
        "string": "(<unit>) | ARGV[1] | s | s | (<unit>):rep(<size>) | (<string> .. <string>)"
        " | tostring(<value>) | cjson.encode(<value>) | cmsgpack.pack(<values>)",
        "table": "t | t | ({<values>}) | ({[<value>] = <value>}) | fill(<size>, <value>) | _G"
        " | nest(<size>, <value>) | keys(<size>, <number>) | sparse() | string | KEYS"
        " | setmetatable({}, {<event> = <value>}) | setmetatable(t, {<event> = <function>})"
        " | redis.call('RANGE', 900) | ({<field> = <value>})",
        "field": "err | ok | map | set | double | big_number | verbatim_string",
        "event": "__index | __newindex | __call | __concat | __lt | __le | __eq | __add"
        " | __tostring | __mode | __metatable | __gc",
        "function": "f | <builtin> | <builtin> | (function(...) <statement> return <values> end)"
        " | (function(a, b, c, ...) return f(<values>, ...) end)",
        "builtin": "assert | error | getmetatable | ipairs | next | pairs | pcall | rawequal"
        " | rawget | rawset | select | setmetatable | tonumber | tostring | unpack | xpcall"
        " | string.byte | string.char | string.dump | string.format | string.lower | string.rep"
        " | string.reverse | string.sub | string.find | string.gsub | table.concat | table.foreach"
        " | table.foreachi | table.insert | table.maxn | table.remove | table.sort | math.max"
        " | math.fmod | math.ldexp | math.random | math.randomseed | bit.band | bit.lshift"
        " | bit.tohex | cjson.encode | cjson.decode | cjson.new | cjson.encode_sparse_array"
        " | cjson.encode_invalid_numbers | cmsgpack.pack | cmsgpack.unpack | cmsgpack.unpack_limit"
        " | struct.pack | struct.unpack | struct.size | redis.call | redis.pcall | redis.sha1hex"
        " | redis.log | redis.setresp | redis.error_reply | redis.acl_check_cmd",
        "call": "<function>(<values>) | <builtin>(<string>, <values>) | <builtin>(<table>)"
        " | <builtin>(<table>, <values>) | <builtin>(<string>) | <string>:find(<pattern>)"
        " | <string>:match(<pattern>, <number>) | <string>:gsub(<pattern>, <value>)"
        " | <string>:gmatch(<pattern>)() | <string>:find(<string>, 1, true)"
        " | <string>:format(<values>) | table.sort(<table>, <function>) | table.sort(<table>)"
        " | table.concat(<table>, <string>) | table.insert(<table>, <number>, <value>)"
        " | table.remove(<table>, <number>) | unpack(<table>, <number>, <number>)"
        " | xpcall(<function>, <function>) | redis.call('ECHO', <value>)"
        " | redis.call('SET', unpack(<table>)) | cjson.decode(<string>)"
        " | cmsgpack.unpack(<string>)",
        "value": "<variable> | <number> | <string> | <string> | <table> | <table> | <function>"
        " | nil | true | cjson.null | <call> | (<value> <operator> <value>) | <table>[<value>]",
        "operator": "+ | % | ^ | .. | < | <= | == | and | or",
        "values": "<value> | <value>, <values> | <value>, <value> | unpack(<table>)",
        "statement": "<variable> = <value>; | s = <string>; | t = <table>; | f = <function>;"
        " | <variable> = <call>; | <variable> = <call>; | <variable> = <call>;"
        " | t[<value>] = <value>; | for i = 1, <size> do <statement> end"
        " | for k, v in pairs(<table>) do <statement> end"
        " | if <value> then <statement> else <statement> end"
        " | descend(<depth>, function() <statement> end);",
        "depth": "1 | 90 | 94 | 95 | 96 | 97 | 195",
    }.items()
}
"""The alternatives for each symbol. The first one leads to the shortest text."""

_PRELUDE = """
local a, b, c, d, s, t, f = 1, 'b', {}, nil, 'aaaa', {1, 2, 3}, type
local function fill(n, v) local r = {} for i = 1, n do r[i] = v end return r end
local function nest(n, v) for i = 1, n do v = {v, v} end return v end
local function keys(n, d) local r = {} for i = 1, n do r[2^52 + i * (d - 1)] = i end return r end
local function descend(n, g) if n > 0 then pcall(descend, n - 1, g) else g() end end
local function sparse() return {1, 2, 3, 4, %s} end
""" % ", ".join(f"[{5 * 2**n}] = 1" for n in range(28))  # noqa: UP031


def generate(seed: int) -> str:
    """Return the script for ``seed``. One in 20 is damaged, to exercise the compiler's errors."""
    rng = random.Random(seed)

    def expand(symbol: str, depth: int) -> str:
        text = RULES[symbol][0] if depth > _MAX_DEPTH else rng.choice(RULES[symbol])
        return _SYMBOL.sub(lambda found: expand(found[1], depth + 1), text)

    statements = (expand("statement", rng.randrange(4)) for _ in range(rng.randint(1, 6)))
    body = "".join(f"pcall(function() {each} end)\n" for each in statements)
    body += f"return {expand('value', 4)}"
    if rng.random() < 0.05:
        start = rng.randrange(len(body))
        body = body[:start] + body[start : start + rng.randint(1, 8)] * rng.randint(0, 5000)
    return _PRELUDE + body
