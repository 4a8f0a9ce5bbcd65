"""Celery: workers stopped, other nodes killed."""

import sys
import time
from pathlib import Path

from celery import Celery

app = Celery(broker="redis://127.0.0.1:6379")
app.conf.task_acks_late = True
# Redeliver unacknowledged tasks after a few seconds instead of an hour.
app.conf.broker_transport_options = {"visibility_timeout": 3}


@app.task(name="record_job")
def record_job(number: int) -> None:
    time.sleep(0.02)
    with Path("done").open("a") as done:
        print(number, file=done)


if sys.argv[1] == "work":
    app.worker_main(["worker", "--concurrency=1", "--without-mingle"])
else:
    for number in range(1000):
        record_job.delay(number)
