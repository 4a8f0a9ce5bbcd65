"""RQ: enqueues jobs one at a time, and processes them with a single worker."""

import sys

import redis
from rq import Queue, SimpleWorker

port, jobs = map(int, sys.argv[1:])
queue = Queue("benchmark", connection=redis.Redis(port=port))
print("ready", flush=True)
for number in range(jobs):
    queue.enqueue("math.sqrt", number)
SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="WARNING")
assert queue.count == 0
print("done", flush=True)
