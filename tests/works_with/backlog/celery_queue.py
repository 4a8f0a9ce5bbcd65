"""Celery: bulk enqueue, a worker, recovery of unacknowledged messages and ``purge``."""

import sys
import threading

import redis
from celery import Celery
from celery.contrib.testing.worker import start_worker

backlog = int(sys.argv[1])
url = "redis://127.0.0.1:6379/0"
connection = redis.Redis.from_url(url)
app = Celery(broker=url, backend=url)
done = threading.Semaphore(0)


@app.task(name="send", ignore_result=True)
def send(number: int) -> None:
    done.release()


# Celery sends one LPUSH per task and waits for its reply, which would take minutes. The messages
# that no worker reaches are therefore copies.
with app.producer_or_acquire() as producer:
    for number in range(1000):
        send.apply_async((number,), producer=producer)
messages = connection.lrange("celery", 0, -1)
for _ in range(backlog // 1000 - 1):
    connection.lpush("celery", *messages)
assert connection.llen("celery") == backlog

with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    for _ in range(100):
        assert done.acquire(timeout=60)

with app.connection() as broker:
    # A consumer that never acknowledges leaves its messages to the periodic recovery.
    waiting = connection.llen("celery")
    channel = broker.channel()
    for _ in range(100):
        assert channel.basic_get("celery") is not None
    assert connection.llen("celery") == waiting - 100
    channel.visibility_timeout = 0
    channel.qos.restore_visible(num=backlog, interval=1)
    assert connection.llen("celery") >= waiting

assert app.control.purge() >= backlog // 2
assert connection.llen("celery") == 0
