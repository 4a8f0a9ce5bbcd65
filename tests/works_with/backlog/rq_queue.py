"""RQ: bulk enqueue, a worker, registry maintenance and ``Queue.empty``."""

import sys
import time

import redis
from rq import Queue, SimpleWorker
from rq.registry import clean_registries

backlog = int(sys.argv[1])
connection = redis.Redis.from_url("redis://127.0.0.1:6379/0")
queue = Queue("mail", connection=connection)

for first in range(0, backlog, 10_000):  # one transaction each
    numbers = range(first, min(backlog, first + 10_000))
    queue.enqueue_many([Queue.prepare_data("math.sqrt", (number,)) for number in numbers])
assert queue.count == backlog

SimpleWorker([queue], connection=connection).work(max_jobs=100, logging_level="WARNING")
assert queue.finished_job_registry.count == 100
job_ids = queue.get_job_ids()
assert len(job_ids) == backlog - 100

# Maintenance removes the expired entries of a registry with one command.
connection.zadd(queue.failed_job_registry.key, dict.fromkeys(job_ids, time.time() - 60))
clean_registries(queue)
assert queue.failed_job_registry.count == 0

assert queue.empty() == backlog - 100
assert queue.count == 0
assert not connection.exists(f"rq:job:{job_ids[0]}", f"rq:job:{job_ids[-1]}")
