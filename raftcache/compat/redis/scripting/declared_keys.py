"""Static analysis of whether a Lua script may use undeclared keys.

A pipeline's commands for different groups run concurrently. A script may run concurrently only if
it is certain not to need a key of another group (see ``OpsPlan.confined``). The check is lexical
and conservative: a script that fails it only runs with less concurrency.

A script is known to use only declared keys if it meets all of these conditions:

- It calls ``redis.call`` and ``redis.pcall`` directly, with the command name as a string literal.
- Each key is ``KEYS[n]``, ``unpack(KEYS)``, a loop variable of ``ipairs(KEYS)``, or a variable to
  which only ``KEYS[n]`` is assigned.
- It uses no command on the whole keyspace, such as ``SCAN``, and none with the ``movablekeys``
  flag, such as ``SORT``.
- It does not modify ``KEYS`` or pass it to another function, and does not use ``_G``, ``load``,
  ``loadstring``, ``getfenv``, ``setfenv`` or ``getmetatable``.
- It has at most 32 KB and 4,096 Lua tokens.
"""

import re
from collections import defaultdict
from typing import Final

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.scripting.keyspace import KEYSPACE_COMMANDS

MAX_CHECKED_BYTES: Final = 32 * 1024
MAX_CHECKED_TOKENS: Final = 4096
"""A script above either limit is assumed to use undeclared keys."""

_TOKEN: Final = re.compile(
    rb"""(?:--)?\[(=*)\[.*?(?:\]\1\]|\Z)|(?:--|\A\#!)[^\n\r]*"""
    rb"""|"(?:\\.|[^"\\])*+"?|'(?:\\.|[^'\\])*+'?|\w+|\.+|[=~<>]=|\S""",
    re.DOTALL,
)
_REFLECTION: Final = frozenset(
    (b"_G", b"getfenv", b"setfenv", b"getmetatable", b"load", b"loadstring")
)
_OPERATORS: Final = frozenset(b"+ - * / % ^ .. == ~= < <= > >= and or not # . :".split())
_OPENING: Final = (b"(", b"[", b"{")
_CLOSING: Final = (b")", b"]", b"}")


def uses_only_declared_keys(code: bytes) -> bool:
    """Return whether a lexical analysis proves that the Lua ``code`` uses only keys from ``KEYS``.

    Each command name must be a string literal. Each key must be an element of ``KEYS``, or a
    variable to which only such elements are assigned.
    """
    if len(code) > MAX_CHECKED_BYTES:
        return False
    tokens = [x[0] for x in _TOKEN.finditer(code) if not x[0].startswith((b"--", b"#!"))]
    try:
        return len(tokens) <= MAX_CHECKED_TOKENS and _Code(tokens).passes()
    except LookupError, ValueError:  # the source is not valid Lua
        return False


class _Code:
    """The tokens of Lua source code. An expression is represented by a range of token indexes."""

    def __init__(self, tokens: list[bytes]) -> None:
        self._tokens = tokens = [b";", b";", *tokens, b";", b";", b";"]
        self._partner: dict[int, int] = {}
        """The index of the matching bracket for each bracket."""
        self._uses: dict[bytes, list[int]] = defaultdict(list)
        """The token indexes at which each identifier occurs, except as the name of a field."""
        self._values: dict[bytes, list[range]] = defaultdict(list)
        """The expressions assigned to each variable. An empty range is an unknown value."""
        opened = []
        for index, token in enumerate(tokens):
            if token in _OPENING:
                opened.append(index)
            elif token in _CLOSING:
                self._partner[index] = start = opened.pop()
                self._partner[start] = index
            elif _is_name(token) and tokens[index - 1] not in (b".", b":"):
                self._uses[token].append(index)
        for index, token in enumerate(tokens):
            if token in (b"=", b"in"):
                self._add_assignment(index)
        for index in self._uses[b"function"]:
            start = tokens.index(b"(", index)
            for each in range(start + 1, self._partner[start], 2):
                self._values[tokens[each]].append(range(0))
        self._intact = b"KEYS" not in self._values and all(
            map(self._only_reads, self._uses[b"KEYS"])
        )
        """Whether the script neither modifies nor shadows ``KEYS``."""
        self._keys = {x for x, values in self._values.items() if all(map(self._is_element, values))}
        """The Lua variables that hold one declared key."""

    def passes(self) -> bool:
        """Return whether every ``redis.call`` and ``pcall`` provably uses declared keys."""
        tokens = self._tokens
        return _REFLECTION.isdisjoint(tokens) and all(
            tokens[index + 1] == b"."
            and (
                tokens[index + 2] not in (b"call", b"pcall")
                or (tokens[index + 3] == b"(" and self._command_passes(self._list(index + 4)))
            )
            for index in self._uses[b"redis"]
        )

    def _command_passes(self, args: list[range]) -> bool:
        name = self._text(args[0])
        spec = TABLE.get(name[1:-1].upper()) if name[:1] in (b"'", b'"') else None
        if spec is None or spec.name in KEYSPACE_COMMANDS or "movablekeys" in spec.flags:
            return False
        first, last, step = spec.keys_at
        if self._tokens[args[-1].stop] != b")":
            return False
        # A function call at the end of the list can supply further arguments.
        if last < 0 or len(args) <= last:
            tail = self._text(args[-1])
            if self._intact and tail == b"unpack(KEYS)":
                args = args[:-1]
            elif tail.endswith((b")", b"...")):
                return False
        keys = args[first : last + 1 if last > 0 else None : step] if first else []
        return all(self._is_element(key) or self._text(key) in self._keys for key in keys)

    def _add_assignment(self, operator: int) -> None:
        """Record the assignment or loop whose ``=`` or ``in`` is at index ``operator``."""
        tokens = self._tokens
        index = operator
        targets = list[tuple[bytes, bool]]()
        while index == operator or tokens[index] == b",":
            index = last = index - 1
            while tokens[index] == b"]" or tokens[index - 1] == b".":
                index = self._partner[index] - 1 if tokens[index] == b"]" else index - 2
            targets.append((tokens[index], index == last))
            index -= 1
        values = self._list(operator + 1)
        if tokens[operator] == b"in":
            values = [range(0), values[0]]
        for position, (name, is_variable) in enumerate(reversed(targets)):
            known = is_variable and position < len(values)
            self._values[name].append(values[position] if known else range(0))

    def _list(self, start: int) -> list[range]:
        """Return the comma-separated expressions at ``start``, up to any function body."""
        tokens = self._tokens
        expressions = list[range]()
        index = start
        complete = False
        while True:
            token = tokens[index]
            if token == b",":
                expressions.append(range(start, index))
                start = index + 1
                complete = False
            elif token in (*_CLOSING, b";", b"=") or (
                complete and token[:1] not in b"([{'\"" and token not in _OPERATORS
            ):
                return [*expressions, range(start, index)]
            else:
                complete = token not in _OPERATORS
                index = self._partner[index] if token in _OPENING else index
            index += 1

    def _text(self, expression: range) -> bytes:
        return b"".join(self._tokens[expression.start : expression.stop])

    def _only_reads(self, index: int) -> bool:
        """Return whether the table at ``index`` is only indexed, measured or iterated over."""
        function, before, _, after = self._tokens[index - 2 : index + 2]
        return (
            after == b"["
            or before == b"#"
            or (before == b"(" and function in (b"ipairs", b"pairs", b"unpack"))
        )

    def _is_element(self, expression: range) -> bool:
        """Return whether ``expression`` indexes the array of declared keys, or iterates over it."""
        if len(expression) < 4 or self._partner.get(expression[1]) != expression[-1]:
            return False
        name, bracket, argument = self._tokens[expression.start : expression.start + 3]
        if name in (b"ipairs", b"pairs"):
            return len(expression) == 4 and argument == b"KEYS" and self._intact
        return bracket == b"[" and name == b"KEYS" and self._intact


def _is_name(token: bytes) -> bool:
    return token[:1].isalpha() or token[:1] == b"_"
