"""Iterations and random members, for the families that have them."""

from __future__ import annotations

import re

from tests.cache.same_as_valkey.family import Ask, Draw, Exchange, Same, Words, same_shape

PATTERNS = ("*", "a*", "?", "m1*", "*[0-4]", "[^a]*", "", "\\a")


def scan(draw: Draw) -> Words:
    options = (
        draw.maybe("MATCH", draw.choice(PATTERNS)),
        draw.maybe("COUNT", draw.integer(0, 20)),
        draw.maybe(draw.one("NOVALUES", "NOSCORES"), chance=0.2),
    )
    return [draw.key(), 0, *draw.shuffled(*options)]


def odd_cursor(words: list[bytes]) -> bool:
    """Valkey does not read them as Redis 7.2 does."""
    return words[0].endswith(b"scan") and len(words) > 2 and words[2][:1] in (b"", b"-", b" ")


def same_iteration(width: int) -> Same:
    """Whole iterations give the same members, each of which has ``width`` strings."""

    def same(exchange: Exchange) -> bool:
        name, key, _, *options = exchange.words
        bare = {b"NOVALUES", b"NOSCORES"} & set(map(bytes.upper, options))

        def members(ask: Ask) -> set[tuple[bytes, ...]]:
            found, cursor = [], b""
            while cursor != b"0":
                cursor, *page = ask(name, key, cursor or 0, *options).texts
                found += page
            step = 1 if bare else width
            return {tuple(found[at : at + step]) for at in range(0, len(found), step)}

        return members(exchange.ask_ours) == members(exchange.ask)

    return same


def random_count(draw: Draw) -> Words:
    return [draw.key(), *draw.maybe(draw.integer(), chance=0.8)]


def endless(words: list[bytes]) -> bool:
    """Billions of random members."""
    return b"rand" in words[0] and any(re.fullmatch(rb"-\d{6,18}", word) for word in words)


def drawn_alike(*everything: str) -> Same:
    """As many members, of those that the command ``everything`` shows, and different ones unless
    the count is negative."""

    def same(exchange: Exchange) -> bool:
        _, key, *rest = exchange.words
        step, drawn = max(1, len(rest)), exchange.ours.texts
        there = exchange.ask(everything[0], key, *everything[1:]).texts
        width = 1 if everything[0] == "SMEMBERS" else 2
        known = {tuple(there[at : at + step]) for at in range(0, len(there), width)}
        ours = [tuple(drawn[at : at + step]) for at in range(0, len(drawn), step)]
        may_repeat = bool(rest) and rest[0].startswith(b"-")
        return (
            same_shape(exchange)
            and known >= set(ours)
            and (may_repeat or len(set(ours)) == len(ours))
        )

    return same
