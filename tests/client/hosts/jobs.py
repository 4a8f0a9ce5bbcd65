"""A Celery application whose first job runs into its time limit, if the pool supports one."""

import os

from application import cache, exercise
from celery import Celery, signals

app = Celery(broker="memory://")


@app.task(soft_time_limit=2, time_limit=2 if os.environ["POOL"] == "gevent" else None)
def wait_forever():
    with cache.lock(os.environ["RESULT"] + ":lock", ttl=5):
        list(cache.watch("never"))


@app.task
def check():
    with cache.lock(os.environ["RESULT"] + ":lock"):
        cache.set(os.environ["RESULT"], exercise())


@signals.worker_ready.connect
def submit(**_):
    if os.environ["POOL"] in ("prefork", "gevent"):
        wait_forever.delay()
    check.delay()
