"""RQ: other nodes killed."""

import sys
import time
from pathlib import Path

import redis
from rq import Queue, SimpleWorker

connection = redis.Redis.from_url("redis://127.0.0.1:6379")
queue = Queue(connection=connection)


def record_job(number: int) -> None:
    time.sleep(0.02)
    with Path("done").open("a") as done:
        print(number, file=done)


if sys.argv[1] == "work":
    # RQ drops a job if SIGTERM arrives while it fetches one, so this test stops no worker.
    SimpleWorker([queue], connection=connection).work(logging_level="WARNING")
else:
    for number in range(1000):
        queue.enqueue("__main__.record_job", number)
