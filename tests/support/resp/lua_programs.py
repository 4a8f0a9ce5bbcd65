"""Random valid and invalid Lua programs whose results do not depend on table iteration order."""

import random

NUMBERS = ["0", "1", "2", "-3", "7.5", "0.1", "1e3", "2^53", "0x1F", "1/0", "-0.5", "12345678"]
STRINGS = ["''", "'a'", "'abc'", "'10'", "' 7 '", "'x-y-z'", "'a.b%c'", "'0x10'", "'key:12:name'"]
PATTERNS = [
    "'a'",
    "'.'",
    "'%a+'",
    "'(%w+)'",
    "'%d'",
    "'(%a)(%d*)'",
    "'^%s*(.-)%s*$'",
    "'[^-]+'",
    "'[a-c%.]*'",
    "'%-'",
    "'()b()'",
    "'b?'",
    "'x*'",
    "'%f[%w]%w+'",
    "'(.)%1'",
    "'%bxz'",
    "'[%w_]-:'",
    "'$'",
    "'^a$'",
]
BAD_PATTERNS = [
    "'['",
    "'%'",
    "'(a'",
    "'a)'",
]
BINARY = ["+", "-", "*", "/", "%", "^", "..", "==", "~=", "<", "<=", ">", ">=", "and", "or"]


class ProgramGenerator:
    """A seeded generator of Lua programs."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def program(self) -> str:
        """Return a program that initializes variables, modifies them and returns their values."""
        choice = self._random.choice
        lines = ["local x, y, z, t = 3, 'abc', nil, {5}"]
        lines += [f"{name} = {self._value(2)}" for name in self._random.sample("xyz", 2)]
        lines.append(f"t = {{{self._value(1)} or 1, {self._value(1)} or 2, k = {self._value(1)}}}")
        lines += [self._statement() for _ in range(self._random.randint(0, 4))]
        results = ", ".join(f"tostring({name})" for name in "xyz")
        last = choice(["#t", "tostring(t[1])", "tostring(t.k)", "t[2]", "type(t[3])"])
        return "\n".join([*lines, f"return {{{results}, {last}}}"])

    def _statement(self) -> str:
        choice = self._random.choice
        value = self._value
        name = choice("xyz")
        return choice(
            [
                f"{name} = {value(3)}",
                f"t[#t+1] = {value(2)}",
                f"t[{choice(['1', '2', '#t'])}] = {value(1)} or 3",
                f"if {value(2)} then {name} = {value(2)} else {name} = {value(1)} end",
                f"for i = {choice('123')}, {choice('2468')}, {choice('12')} do {name} = i end",
                f"for _, v in ipairs(t) do {name} = tostring({name}) .. tostring(v) end",
                f"for i = 1, 9 do if {name} == i then {name} = {value(1)} end end",
                f"repeat local q = {value(1)}; {name} = q until true",
                f"local function f(a, ...) return {value(1)}, a, ... end {name}, y = f(x, z)",
                f"{name} = select(2, pcall(function() return {value(3)} end))",
                f"table.insert(t, {choice(['1, ', ''])}{value(1)} or 4)",
                f"{name} = table.remove(t{choice(['', ', 1'])})",
                f"{name} = table.concat(t, {choice(STRINGS)})",
                "table.sort(t, function(a, b) return tostring(a) < tostring(b) end)",
                f"x, y = y, {value(1)}",
            ]
        )

    def _pattern(self) -> str:
        return self._random.choice(PATTERNS if self._random.random() < 0.95 else BAD_PATTERNS)

    def _value(self, depth: int) -> str:
        """Return a random expression of any type."""
        choice = self._random.choice
        kind = self._random.random()
        if kind < 0.4:
            return self._number(depth)
        if kind < 0.8:
            return self._string(depth)
        if depth == 0:
            return choice(["nil", "true", "false", "x", "y", "z", "t"])
        a, b = self._value(depth - 1), self._value(depth - 1)
        operand = self._number if self._random.random() < 0.5 else self._string
        return choice(
            [
                f"({a} {choice(['==', '~=', 'and', 'or'])} {b})",
                f"({operand(depth - 1)} {choice(['<', '<=', '>', '>='])} {operand(depth - 1)})",
                f"not {a}",
                f"({a} {choice(BINARY)} {b})",
                f"(select({choice(['1', '2', '-1'])}, {a}, {b}))",
                f"string.match({self._string(0)}, {self._pattern()})",
                f"cjson.decode(cjson.encode({a}))",
            ]
        )

    def _number(self, depth: int) -> str:
        choice = self._random.choice
        if depth == 0:
            return choice([*NUMBERS, *NUMBERS, "#t", "x"])
        a = self._number(depth - 1)
        b = self._number(depth - 1)
        text = self._string(depth - 1)
        return choice(
            [
                f"({a} {choice(['+', '-', '*', '/', '%', '^'])} {b})",
                f"(0 - {a})",
                f"#{text}",
                f"tonumber({text})",
                f"math.{choice(['floor', 'ceil', 'abs', 'sqrt'])}({a})",
                f"math.{choice(['max', 'min', 'fmod', 'pow'])}({a}, {b})",
                f"string.byte({text})",
                f"({text}):find({self._pattern()})",
                f"select('#', {a}, {text})",
            ]
        )

    def _string(self, depth: int) -> str:
        choice = self._random.choice
        if depth == 0:
            return choice([*STRINGS, *STRINGS, "tostring(y)"])
        a = self._string(depth - 1)
        b = self._string(depth - 1)
        number = self._number(depth - 1)
        return choice(
            [
                f"({a} .. {choice([b, number])})",
                f"tostring({choice([a, number, 'z'])})",
                f"type({self._value(depth - 1)})",
                f"string.{choice(['upper', 'lower', 'reverse'])}({a})",
                f"string.sub({a}, {choice(NUMBERS[:5])}, {choice(NUMBERS[:5])})",
                f"string.rep({a}, {choice(NUMBERS[:4])})",
                f"string.format({choice(FORMATS)}, {choice([a, number])})",
                f"(string.gsub({a}, {self._pattern()}, {choice(REPLACEMENTS)}))",
                f"cjson.encode({choice([a, number, 't'])})",
            ]
        )


FORMATS = ["'%s'", "'%d'", "'%5.2f'", "'%x'", "'%g'", "'%-6s|'", "'%+d'", "'%03d'", "'%q'", "'%e'"]
REPLACEMENTS = [
    "''",
    "'<%0>'",
    "'%1%1'",
    "'%%'",
    "'%2'",
    "{a = 1, abc = true}",
    "string.upper",
    "function(s) if s == 'a' then return nil end return s .. '!' end",
    "7",
]
