"""dramatiq: bulk enqueue, recovery of a dead worker's messages, a worker and ``flush``."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker

backlog = int(sys.argv[1])
url = "redis://127.0.0.1:6379/0"
broker = RedisBroker(url=url, maintenance_chance=0)
dramatiq.set_broker(broker)
done = threading.Semaphore(0)


@dramatiq.actor(queue_name="mail")
def send(number: int) -> None:
    done.release()


with ThreadPoolExecutor(32) as producers:  # dramatiq has no bulk call
    assert all(producers.map(send.send, range(backlog)))
assert broker.client.llen("dramatiq:mail") == backlog

# A worker takes all messages and dies. One maintenance script of another worker requeues them.
dead = RedisBroker(url=url, maintenance_chance=0)
while dead.do_fetch("mail", 5000):
    pass
assert broker.client.llen("dramatiq:mail") == 0
time.sleep(1.5)
RedisBroker(url=url, maintenance_chance=1_000_000, heartbeat_timeout=1000).do_qsize("mail")
RedisBroker(url=url, maintenance_chance=1_000_000, heartbeat_timeout=1000).do_fetch("mail", 1)
assert broker.client.llen("dramatiq:mail") == backlog - 1

worker = dramatiq.Worker(broker)
worker.start()
for _ in range(100):
    assert done.acquire(timeout=60)
worker.stop()

broker.flush("mail")
assert not broker.client.exists("dramatiq:mail", "dramatiq:mail.msgs")
