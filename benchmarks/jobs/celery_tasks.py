"""Celery: sends one task at a time to a single worker, and waits for its result."""

import sys

from celery import Celery
from celery.contrib.testing.worker import start_worker

port, jobs = map(int, sys.argv[1:])
app = Celery(broker=f"redis://127.0.0.1:{port}", backend=f"redis://127.0.0.1:{port}")


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


with start_worker(app, perform_ping_check=False):
    print("ready", file=sys.__stdout__, flush=True)
    for number in range(jobs):
        assert double.delay(number).get(timeout=60, disable_sync_subtasks=False) == 2 * number
    print("done", file=sys.__stdout__, flush=True)
