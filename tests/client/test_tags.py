"""Tests that no path returns a result after the invalidation of one of its tags."""

import asyncio
import contextlib
import contextvars
import itertools
import json
import math
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from cachetools import LRUCache

import raftcache
from raftcache import Client, OutOfMemory, Unavailable, Uncached
from raftcache.client.api import tags as tagging
from raftcache.client.api.tags import MAX_TAGS, TAGGED
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.transport.drivers import run
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

LONG = 600
"""A lease that outlasts the test's timeout."""


@pytest.fixture
def tag():
    """A tag of this test alone, which near caches may hold."""
    return f"near:{uuid.uuid4()}:"


@pytest.fixture
def connect(shared, tag):
    with contextlib.ExitStack() as stack:

        def connect(near=None):
            client = stack.enter_context(shared.client(timeout=WAIT_TIMEOUT_S, near=near))
            return client.namespace(tag, codec=json)

        yield connect


@pytest.fixture
def keys(connect):
    return connect()


@pytest.fixture(params=["remote", "near"])
def either(connect, request):
    return connect(LRUCache(100) if request.param == "near" else None)


@pytest.fixture
def raw(shared):
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None) as client:
        yield client


@pytest.fixture
def number():
    """Return 1, 2, 3 and so on, so that a result shows which computation produced it."""
    return itertools.count(1).__next__


@pytest.fixture
def sent(monkeypatch):
    requests = []
    send = Dispatcher.send

    def record(dispatcher, driver, request):
        requests.append(request)
        return send(dispatcher, driver, request)

    monkeypatch.setattr(Dispatcher, "send", record)
    return requests


@contextlib.contextmanager
def failing(error, matches):
    send = Dispatcher.send

    async def fail(dispatcher, driver, request):
        if matches(request):
            raise error
        return await send(dispatcher, driver, request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Dispatcher, "send", fail)
        yield


def is_for_tags(request):
    return request.operation == "get_tags"


# -- declaring


def test_invalidation_reaches_only_results_with_the_tag(either, raw, tag, number):
    @either.cached("page:{shop}:{id}", ttl=60, tags=[tag + "shop:{shop}", tag + "{id}"])
    def page(shop: str, id: int = 7) -> int:
        return number()

    def pages():
        return [page("a"), page("a", id=8), page("b", 7)]

    assert pages() == pages() == [1, 2, 3]
    raw.invalidate_tags(tag + "7")
    assert pages() == pages() == [4, 2, 5]
    raw.namespace("other:").invalidate_tags(tag + "shop:a", tag + "unused")
    assert pages() == pages() == [6, 7, 5]


async def test_asyncio_functions_and_methods_take_tags(either, tag, number):
    class Shop:
        name = "north"

        @either.cached("stock:{id}", tags=lambda self, id: [f"{tag}{self.name}"])
        async def stock(self, id: int) -> int:
            await either.aio.add_tags(f"{tag}{id}")
            return number()

    async def page():
        return await asyncio.gather(Shop().stock(1))

    for expected, invalidated in enumerate(["north", "1", "north"], start=1):
        assert [await either.aio.get_or_compute("page", page) for _ in "ab"] == [[expected]] * 2
        await either.aio.invalidate_tags(tag + invalidated)


@pytest.mark.parametrize(
    ("declared", "invalidated"),
    [
        ([731], "731"),
        ("732", 732),
        (lambda: (x for x in [b"733"]), 733),
        ([uuid.UUID(int=734)], str(uuid.UUID(int=734))),
        (['{é} /?%"\n'], '{é} /?%"\n'.encode()),
        ([b"\xff"], b"\xff"),
    ],
)
def test_tags_are_plain_text(keys, number, declared, invalidated):
    assert [keys.get_or_compute("k", number, tags=declared) for _ in "ab"] == [1, 1]
    keys.invalidate_tags(invalidated)
    assert keys.get_or_compute("k", number, tags=declared) == 2


def test_mistakes_in_tags_are_rejected(keys):
    with pytest.raises(TypeError, match="not list"):
        keys.invalidate_tags(["a", "b"])
    with pytest.raises(TypeError, match=r"\{name\} of a tag"):
        keys.cached("k:{id}", tags=["product:{name}"])(lambda id: id)
    with pytest.raises(raftcache.InvalidRequest, match=f"at most {MAX_TAGS}"):
        keys.get_or_compute("k", int, tags=range(MAX_TAGS + 1))


@pytest.mark.parametrize("tags", [["{ids}"], lambda ids: None, lambda ids: range(MAX_TAGS + 1)])
def test_result_with_unusable_tags_is_not_stored(keys, number, tags, caplog):
    inner = keys.cached("inner", tags=tags)(lambda ids: number())
    assert [keys.get_or_compute("outer", lambda: inner([1, 2])) for _ in "ab"] == [1, 2]
    assert "the tags cannot be computed" in caplog.text


@pytest.mark.parametrize(("count", "expected"), [(MAX_TAGS, [1, 1]), (MAX_TAGS + 1, [1, 2])])
def test_discovered_tags_are_limited(keys, tag, number, count, expected, caplog):
    def compute():
        keys.add_tags(*(f"{tag}{each}" for each in range(count - 1)))
        return number()

    assert [keys.get_or_compute("k", compute, ttl=9, tags=[tag]) for _ in "ab"] == expected
    assert (f"at most {MAX_TAGS} tags" in caplog.text) == (count > MAX_TAGS)


def test_result_with_overlong_tag_is_not_stored(keys, number):
    assert [keys.get_or_compute("k", number, tags=["x" * 40_000]) for _ in "ab"] == [1, 2]


# -- the paths of a result


@pytest.mark.parametrize("is_discovered", [False, True])
def test_invalidation_during_computation_is_not_lost(either, raw, tag, is_discovered):
    def compute():
        either.add_tags(tag)
        raw.invalidate_tags(tag)
        raw.get_or_compute(tag + "other", bytes, tags=[tag])  # creates the tag again
        either.add_tags(tag)
        return "old"

    tags = [] if is_discovered else [tag]
    assert either.get_or_compute("k", compute, tags=tags) == "old"
    assert either.get_or_compute("k", lambda: "new", tags=tags) == "new"


def test_result_without_a_tag_of_the_caller_is_a_miss(either, tag, number):
    calls = [[], [], [tag], [tag], [tag, tag + "b"], [tag + "b"], []]
    assert [either.get_or_compute("k", number, tags=x) for x in calls] == [1, 1, 2, 2, 3, 3, 3]
    either.invalidate_tags(tag)
    assert either.get_or_compute("k", number) == 4


@pytest.mark.parametrize("separate", [False, True], ids=["threads", "clients"])
def test_waiting_callers_reject_invalidated_fill(connect, keys, tag, number, separate):
    callers = [connect() if separate else keys for _ in range(6)]

    def recompute():
        time.sleep(0.05)
        return number()

    def fill():
        keys.invalidate_tags(tag)
        waiting.extend(
            pool.submit(each.get_or_compute, "k", recompute, tags=[tag], lease=LONG)
            for each in callers
        )
        time.sleep(0.5)
        return "old"

    waiting = []
    with ThreadPoolExecutor(len(callers)) as pool:
        assert keys.get_or_compute("k", fill, tags=[tag], lease=LONG) == "old"
        assert [each.result() for each in waiting] == [1] * len(callers)


def test_one_caller_recomputes_after_invalidation(connect, keys, tag, number):
    callers = [connect() for _ in range(6)]
    start = threading.Barrier(len(callers))

    def call(each):
        start.wait()
        return each.get_or_compute("k", number, ttl=LONG, tags=[tag])

    with ThreadPoolExecutor(len(callers)) as pool:
        for expected in range(1, 9):
            assert {*pool.map(call, callers)} == {expected}
            keys.invalidate_tags(tag)


def test_tag_that_was_read_before_the_fill_does_not_discard_it(keys, tag, number, monkeypatch):
    read = tagging.read_with_tokens

    async def read_tags_too_early(*args):
        return (await read(*args))[0], {}

    keys.get_or_compute("k", number, tags=[tag])
    monkeypatch.setattr(tagging, "read_with_tokens", read_tags_too_early)
    assert keys.get_or_compute("k", number, tags=[tag]) == 1


def test_old_value_is_returned_during_refresh_only_while_current(connect, either, tag):
    options = {"ttl": 2 * LONG, "refresh": LONG, "tags": [tag]}

    def refresh():
        assert either.get_or_compute("k", lambda: "unused", **options) == "old"
        either.invalidate_tags(tag)
        assert either.get_or_compute("k", lambda: "new", **options) == "new"
        return "outdated"

    either.get_or_compute("k", lambda: "old", ttl=100, tags=[tag])
    assert connect().get_or_compute("k", refresh, **options) == "outdated"
    assert either.get_or_compute("k", lambda: "unused", **options) == "new"


def test_failed_refresh_returns_old_value_only_while_current(either, tag):
    def fail(*invalidated):
        either.invalidate_tags(*invalidated)
        raise ZeroDivisionError

    either.get_or_compute("k", lambda: "old", ttl=100, tags=[tag])
    assert either.get_or_compute("k", fail, refresh=LONG) == "old"
    with pytest.raises(ZeroDivisionError):
        either.get_or_compute("k", lambda: fail(tag), refresh=LONG)


def test_near_hit_checks_and_passes_on_its_tokens(connect, raw, tag, number):
    keys = connect(LRUCache(100))
    inner = keys.cached("inner", tags=[tag])(lambda: number())

    def is_near_hit():
        before = keys._keys.counters.near_hits
        assert inner() == 1
        return keys._keys.counters.near_hits > before

    wait_until(is_near_hit, "the near cache has the result and its tag")
    assert keys.get_or_compute("outer", inner) == 1
    raw.invalidate_tags(tag)
    assert keys.get_or_compute("outer", inner) == 2


def test_result_is_computed_if_its_tags_cannot_be_read(keys, tag, number):
    keys.get_or_compute("k", number, tags=[tag])
    with failing(Unavailable, lambda request: request.operation == "get_many"):
        assert keys.get_or_compute("k", number) == 2
    assert keys.get_or_compute("k", number) == 1


# -- inheritance


@pytest.mark.parametrize("inner_is_hit", [False, True])
def test_outer_functions_inherit_tokens(either, tag, number, inner_is_hit):
    inner = either.cached("inner", tags=[tag])(lambda: number())
    middle = either.cached("middle")(lambda: inner())
    outer = either.cached("outer")(lambda: [middle(), number()])
    if inner_is_hit:
        inner()
    assert outer() == outer() == [1, 2]
    either.invalidate_tags(tag)
    assert outer() == outer() == [3, 4]


def test_outer_function_inherits_the_token_and_not_just_the_tag(keys, tag, number):
    inner = keys.cached("inner", tags=[tag])(lambda: number())

    def outer():
        old = inner()
        keys.invalidate_tags(tag)
        return [old, inner()]

    assert keys.get_or_compute("outer", outer) == [1, 2]
    assert keys.get_or_compute("outer", inner) == 2


@pytest.mark.parametrize("outcome", ["exception", "uncached", "no key", "no lease"])
def test_inner_call_that_stores_nothing_still_passes_on_tokens(keys, tag, number, outcome):
    @keys.cached("inner:{argument}", tags=[tag])
    def inner(argument):
        return 1 / 0 if outcome == "exception" else Uncached(0)

    def outer():
        denies = outcome == "no lease"
        with (
            failing(Unavailable, lambda x: denies and x.operation == "acquire_lease"),
            contextlib.suppress(ZeroDivisionError),
        ):
            inner(object() if outcome == "no key" else 1)
        return number()

    assert [keys.get_or_compute("outer", outer) for _ in "ab"] == [1, 1]
    keys.invalidate_tags(tag)
    assert keys.get_or_compute("outer", outer) == 2


@pytest.mark.parametrize("error", [Unavailable, OutOfMemory, TimeoutError])
@pytest.mark.parametrize("is_discovered", [False, True])
def test_nothing_is_stored_without_a_token(keys, tag, number, error, is_discovered):
    def inner():
        with contextlib.suppress(TimeoutError):
            keys.add_tags(tag)
        return number()

    def outer():
        tags = [tag] if error is Unavailable and not is_discovered else []
        with failing(error, is_for_tags):
            return keys.get_or_compute("inner", inner, tags=tags)

    assert keys.get_or_compute("outer", outer) == 1
    assert keys.get_many(["inner", "outer"]) == {}


def test_thread_with_copied_context_passes_on_tokens(keys, tag, number):
    inner = keys.cached("inner", tags=[tag])(lambda: number())

    def outer():
        with ThreadPoolExecutor() as pool:
            return pool.submit(contextvars.copy_context().run, inner).result()

    assert keys.get_or_compute("outer", outer) == 1
    keys.invalidate_tags(tag)
    assert keys.get_or_compute("outer", outer) == 2


async def test_concurrent_computations_keep_their_own_tags(keys, tag, number):
    both = asyncio.Barrier(2)

    @keys.cached("k:{name}")
    async def compute(name: str) -> int:
        await both.wait()
        await keys.aio.add_tags(tag + name)
        await both.wait()
        return number()

    _, second = await asyncio.gather(compute("a"), compute("b"))
    keys.invalidate_tags(tag + "a")
    assert await keys.aio.get_or_compute("k:b", number) == second


# -- the keys of tags


def test_tag_outlives_its_longest_result_and_expires(keys, raw, tag, number):
    def ttl_of_tag():
        return raw.entry("raftcache:tag:" + tag).ttl

    inner = keys.cached("inner", ttl=100, tags=[tag])(lambda: number())
    inner()
    assert 100 < ttl_of_tag() <= 190
    keys.get_or_compute("outer", inner, ttl=5000)
    keys.get_or_compute("short", int, ttl=1, tags=[tag])
    assert 5000 < ttl_of_tag() <= 5090
    keys.get_or_compute("lasting", int, ttl=math.inf, tags=[tag])
    keys.get_or_compute("shorter", int, ttl=1, tags=[tag])
    assert ttl_of_tag() is None
    assert inner() == 1


def test_renewal_does_not_create_tag(keys, raw, tag):
    def outer():
        keys.get_or_compute("inner", int, ttl=1, tags=[tag])
        keys.invalidate_tags(tag)

    keys.get_or_compute("outer", outer, ttl=5000)
    assert not raw.exists("raftcache:tag:" + tag) and not keys.exists("outer")


def test_late_duplicate_does_not_write_token_again(keys, raw, tag, number, sent):
    keys.get_or_compute("k", number, tags=[tag])
    (creation,) = (each for each in sent if b"if_absent" in (each.body or b""))
    raw.invalidate_tags(tag)
    creation.response = None
    with contextlib.suppress(raftcache.OutcomeUnknown):
        run(keys._keys.send(creation))
    assert not raw.exists("raftcache:tag:" + tag)


def test_lost_response_to_creation_does_not_prevent_storing(shared, tag):
    with LossyProxy(shared.node(1).http_url) as proxy:
        proxy.lose(b"if_absent")
        lossy = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S)
        assert [lossy.get_or_compute(tag, x.lower, tags=[tag]) for x in "AB"] == [b"a"] * 2
        assert proxy.lost == 1


def test_documented_acl_rules_suffice(shared, raw, tag, number):
    rules = "+get", "+set", "+del", "+expire", f"~{tag}*"
    raw.command("ACL", "SETUSER", "tagger", "reset", "on", ">tagger-password", *rules)
    with shared.client(user="tagger", password="tagger-password", discover=False) as client:
        keys = client.namespace(tag, codec=json)
        with pytest.raises(raftcache.Forbidden):
            keys.get_or_compute("k", number, tags=[tag])
        raw.command("ACL", "SETUSER", "tagger", "~raftcache:tag:*")
        assert keys.get_or_compute("k", number, ttl=1, tags=[tag]) == 1
        keys.invalidate_tags(tag)
        assert keys.get_or_compute("k", number, ttl=1, tags=[tag]) == 2
        assert keys.get_or_compute("longer", number, ttl=LONG, tags=[tag]) == 3
    raw.command("ACL", "DELUSER", "tagger")


# -- stored form and cost


def test_raw_read_returns_stored_bytes(raw, tag):
    raw.get_or_compute(tag + "plain", lambda: "a\nb")
    raw.get_or_compute(tag + "tagged", lambda: "a\nb", tags=[tag])
    token = raw.get("raftcache:tag:" + tag)
    assert raw.get(tag + "plain") == b"a\nb"
    assert raw.get(tag + "tagged") == TAGGED + b'{"%b":"%b"}\na\nb' % (tag.encode(), token)


@pytest.mark.parametrize("is_tagged", [False, True])
def test_result_that_starts_with_the_marker_is_preserved(raw, tag, is_tagged):
    value = TAGGED + b"{}\ntext"
    tags = [tag] * is_tagged
    assert raw.get_or_compute(tag, lambda: value, tags=tags) == value
    assert raw.get_or_compute(tag, bytes, tags=tags) == value


@pytest.mark.parametrize("header", [b"", b"[]", b'{"gone":null}', b'{"\\ud800":"a"}', b"\xff"])
def test_malformed_tokens_are_a_miss(raw, tag, header):
    raw.set(tag, TAGGED + header + b"\nold")
    assert raw.get_or_compute(tag, lambda: "new") == raw.get(tag) == b"new"


@pytest.mark.parametrize(("declared", "discovered"), [(0, 0), (3, 0), (30, 0), (0, 30), (3, 30)])
def test_requests_per_hit_and_invalidation(keys, tag, sent, declared, discovered):
    tags = [f"{tag}{each}" for each in range(declared + discovered)]

    @keys.cached("k", ttl=LONG, refresh=1, tags=tags[:declared])
    def compute():
        keys.add_tags(*tags[declared:])

    compute()
    sent.clear()
    compute()
    assert len(sent) == 1 + bool(discovered)
    sent.clear()
    keys.invalidate_tags(tag, *tags)
    assert len(sent) == 1


def test_invalidated_result_counts_as_one_miss(raw, tag):
    for invalidated in [], [tag], []:
        raw.get_or_compute(tag, bytes, tags=[tag, tag + "b"])
        raw.invalidate_tags(*invalidated)
    assert raw.stats[:3] == (0, 1, 2)


# -- faults


@pytest.mark.slow
def test_no_stale_page_through_two_leader_kills(shared, connect, tag):
    prices = dict.fromkeys(range(3), 0)
    invalidated = prices.copy()
    stop = threading.Event()
    writes = []

    def read(keys):
        price = keys.cached("price:{id}", ttl=60, tags=[tag + "{id}"])(lambda id: prices[id])
        page = keys.cached("page", ttl=60)(lambda: [price(each) for each in prices])
        while not stop.wait(0.002):
            required = invalidated.copy()
            shown = page()
            assert all(shown[each] >= required[each] for each in prices)

    def write(keys):
        while not stop.wait(0.05):
            product = len(writes) % len(prices)
            prices[product] += 1
            keys.invalidate_tags(f"{tag}{product}")
            invalidated[product] = prices[product]
            writes.append(product)

    def await_writes():
        count = len(writes) + 20
        wait_until(lambda: len(writes) > count, "the writer continues")

    with ThreadPoolExecutor() as pool:
        users = [pool.submit(read, connect(near)) for near in (None, None, LRUCache(100))]
        users.append(pool.submit(write, connect()))
        try:
            for _ in range(2):
                await_writes()
                shared.kill(shared.leader())
                await_writes()
                shared.heal()
        finally:
            stop.set()
        for user in users:
            user.result()
