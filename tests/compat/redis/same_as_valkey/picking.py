"""Generators and comparators for the scan and random-member commands that several families
share.
"""

import re

from tests.compat.redis.same_as_valkey.family import (
    Arguments,
    Comparator,
    Draw,
    Exchange,
    Send,
    same_shape,
)

PATTERNS = ("*", "a*", "?", "m1*", "*[0-4]", "[^a]*", "", "\\a")


def scan(draw: Draw) -> Arguments:
    options = (
        draw.maybe("MATCH", draw.choice(PATTERNS)),
        draw.maybe("COUNT", draw.integer(0, 20)),
        draw.maybe(draw.one("NOVALUES", "NOSCORES"), chance=0.2),
    )
    return [draw.key(), 0, *draw.shuffled(*options)]


def has_unusual_cursor(args: list[bytes]) -> bool:
    """Return whether the cursor is one that Valkey parses differently from Redis 7.2."""
    return args[0].endswith(b"scan") and len(args) > 2 and args[2][:1] in (b"", b"-", b" ")


def same_iteration(width: int) -> Comparator:
    """Return a comparator that accepts scans whose full iterations yield the same members.

    Each member occupies ``width`` strings of the reply.
    """

    def same(exchange: Exchange) -> bool:
        name, key, _, *options = exchange.args
        members_only = {b"NOVALUES", b"NOSCORES"} & set(map(bytes.upper, options))

        def members(send: Send) -> set[tuple[bytes, ...]]:
            found = []
            cursor = b""
            while cursor != b"0":
                cursor, *page = send(name, key, cursor or 0, *options).texts
                found += page
            step = 1 if members_only else width
            return {tuple(found[index : index + step]) for index in range(0, len(found), step)}

        return members(exchange.call_ours) == members(exchange.call_valkey)

    return same


def random_count(draw: Draw) -> Arguments:
    return [draw.key(), *draw.maybe(draw.integer(), chance=0.8)]


def has_huge_count(args: list[bytes]) -> bool:
    """Return whether the command requests a huge number of random members."""
    return b"rand" in args[0] and any(re.fullmatch(rb"-\d{6,18}", arg) for arg in args)


def equivalent_sample(*list_all: str) -> Comparator:
    """Return a comparator for random samples.

    The sample must have the same size as Valkey's and contain only members that the command
    ``list_all`` returns. Members must be distinct unless the count is negative.
    """

    def same(exchange: Exchange) -> bool:
        _, key, *rest = exchange.args
        step = max(1, len(rest))
        sample = exchange.ours.texts
        existing = exchange.call_valkey(list_all[0], key, *list_all[1:]).texts
        width = 1 if list_all[0] == "SMEMBERS" else 2
        known = {tuple(existing[index : index + step]) for index in range(0, len(existing), width)}
        ours = [tuple(sample[index : index + step]) for index in range(0, len(sample), step)]
        may_repeat = bool(rest) and rest[0].startswith(b"-")
        return (
            same_shape(exchange)
            and known >= set(ours)
            and (may_repeat or len(set(ours)) == len(ours))
        )

    return same
