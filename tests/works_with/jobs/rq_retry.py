"""RQ with retries: workers and their node killed."""

import sys
import time
from pathlib import Path

import redis
from rq import Queue, Retry, SimpleWorker

connection = redis.Redis.from_url("redis://127.0.0.1:6379")
queue = Queue(connection=connection)


def record_job(number: int) -> None:
    time.sleep(0.02)
    with Path("done").open("a") as done:
        print(number, file=done)


if sys.argv[1] == "work":
    # Jobs of dead workers are retried after 1 to 2 minutes if they set ``retry``.
    # A worker that dies during maintenance leaves a lock, which would add 15 minutes.
    queue.release_maintenance_lock()
    fast_recovery = {"maintenance_interval": 2, "worker_ttl": 17}
    SimpleWorker([queue], connection=connection, **fast_recovery).work(logging_level="WARNING")
else:
    number = 0
    while number < 1000:
        try:
            queue.enqueue("__main__.record_job", number, retry=Retry(10), job_timeout=5)
            number += 1
        except Exception:
            time.sleep(0.1)
