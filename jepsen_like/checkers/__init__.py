"""Consistency checkers for operation histories.

The checkers do not import raftcache and use only what clients observed.

``history``          operations and the history file format
``linearizability``  search for a linearization of each key's operations
``explanation``      plain-language description of a violation
``models``           sequential specification of one key
``transactions``     multi-key transactions, modeled as operations on one object
``collections``      model of the hash, list, set, sorted set and stream commands
``pruning``          rules that use later reads to shorten the linearizability search
``staleness``        check of the staleness bound of stale reads
``dependencies``     Elle-style inference of dependencies between transactions
``cycles``           detection and classification of dependency cycles

A history is a JSON Lines file with one operation per line (``history.py``)::

    {"process": int, "op": "get|set|...", "key": str, "args": [...],
     "result": ..., "start": ns, "end": ns|null, "ok": true|false|null}

``start`` and ``end`` are timestamps in nanoseconds from a single clock. ``ok`` is the Jepsen
completion type. True (``:ok``) means that the operation was applied and returned ``result``. False
(``:fail``) means that it was not applied. Null (``:info``) means that the outcome is unknown: the
operation may take effect at any time after ``start``, or never. Values are strings, or null for a
missing key; any other value is treated as its JSON text. ``args``, ``result`` and ``end`` may be
omitted when they are empty or null, and Booleans may be written as 1 and 0.

An operation whose ``start`` is null precedes all others. Use this to declare initial values. For
example, ``{"op": "set", "key": "a", "args": ["1"], "start": null}`` is a complete line.

The optional integer ``pipeline`` groups operations that were sent together on a connection that
preserves order. They share ``start`` and ``end``. Applied operations of one pipeline on the same
key took effect in file order.

====== =================== ======================================================================
op     args                result, when ``ok`` is true
====== =================== ======================================================================
get    []                  the value; null when the key is absent
set    [value]             true: the key was absent; false: it existed; null: unknown
set    [value, ttl_ms]     as above; the value may expire after ``ttl_ms``, but not before
cas    [expected, new]     true or null: the value was ``expected`` (null: absent) and is now
                           ``new``; false: the value differed and nothing changed
incr   [by] or []          the new number; an absent key counts as 0; the TTL is preserved.
                           null: the value was not a 64-bit integer or would have overflowed
append [text]              the new length in bytes, or null if unknown. An absent key counts as
                           "", and the TTL is preserved
del    []                  true: the key existed; false: it did not; null: unknown
stale  [max_staleness_ms]  a value no older than the bound; a null bound allows any age
txn    [part, ...]         an atomic transaction: a list with the result of each part. ``key`` is a
                           hash tag, and the parts name keys with that tag. ``["get", k]`` returns
                           the value and ``["incr", k, by]`` the new number; ``["set", k, v]``,
                           ``["append", k, v]`` and ``["del", k]`` return null
====== =================== ======================================================================

The op ``commands`` is also a transaction. Its parts are Redis commands, such as ``["HSET", k,
"field", "value"]``, and its result lists their replies (see ``collections``).

Each key is checked independently, since linearizability is local (Herlihy and Wing 1990, theorem
1): a history is linearizable if and only if the history of each key is. ``stale`` reads need not be
linearizable and are checked by ``staleness``.

Transactions that share any key must have the same ``key`` field. If they only read and append,
``cycles`` can check them instead. It ignores that field, and runs in time linear in the history.
"""
