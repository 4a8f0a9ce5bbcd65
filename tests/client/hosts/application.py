"""An application for Gunicorn, Uvicorn and Celery. It uses the client at import.

The variable ``PATCH`` is ``gevent`` or ``eventlet``, followed by ``first`` or ``last``.
"""

# ruff: noqa: E402

import os


def patch(moment):
    if os.environ.get("PATCH") == f"gevent {moment}":
        __import__("gevent.monkey").monkey.patch_all()
    elif os.environ.get("PATCH") == f"eventlet {moment}":
        __import__("eventlet").monkey_patch()


patch("first")

import asyncio
import logging
import resource
import threading
import time
import uuid
from logging.handlers import BufferingHandler

import cachetools

import raftcache

copies = cachetools.LRUCache(100)
cache = raftcache.Client(near=copies, timeout=60)
cache.get("near:import")
patch("last")


def exercise():
    key = f"near:{uuid.uuid4()}"
    with cache.watch(key) as events, cache.lock(key + ":lock"):
        next(events)
        while key.encode() not in copies:
            cache.get(key)
        writer = threading.Timer(0.05, cache.set, (key, "new"))
        writer.start()  # as a greenlet, it runs only if the watch yields
        assert next(events).key == key
        assert cache.get(key) == b"new"
        writer.join()
    assert cache.get_or_compute("large" + key, lambda: bytes(900_000)) == cache.get("large" + key)
    cache.delete("large" + key)
    return b"ok"


async def exercise_asyncio():
    key = f"near:{uuid.uuid4()}"
    client = cache.aio
    async with client.watch(key) as events, client.lock(key + ":lock"):
        await anext(events)
        await client.get(key)
        await asyncio.gather(anext(events), *(client.incr(key) for _ in range(4)))
        assert await client.get(key) == b"4"
    return b"ok"


def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [exercise()]


async def asgi(scope, receive, send):
    body = await exercise_asyncio()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})


def exercise_greenlets():
    resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
    for _ in range(1024):
        os.dup(2)
    exercise()
    with cache.lock(str(uuid.uuid4()), ttl=3):  # raises LockLost unless a real thread renews it
        os.system("sleep 4")
    logging.getLogger("raftcache.client").addHandler(log := BufferingHandler(10))
    cache.lock(str(uuid.uuid4()), ttl=3).acquire()
    while not log.buffer:  # that thread logs the abandoned lock
        time.sleep(0.05)


def exercise_loops():
    from asgiref.sync import async_to_sync

    exercise()
    for _ in range(3):
        async_to_sync(exercise_asyncio)()
