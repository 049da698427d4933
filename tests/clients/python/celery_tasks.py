"""celery_tasks.py URL URL URL: Celery with results by rpc://, inspect and events. The client, the worker and the monitor each use a node."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from celery import Celery

app = Celery("celery_tasks", broker=os.environ.get("WORKER_BROKER") or sys.argv[1], backend="rpc://")
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)


@app.task(name="add")
def add(one, other):
    return one + other


@app.task(name="flaky", bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


def monitor(succeeded):
    with app.connection(sys.argv[3]) as connection:
        app.events.Receiver(connection, handlers={"task-succeeded": lambda _: succeeded.set()}).capture(wakeup=False)


def main():
    command = [sys.executable, "-B", "-m", "celery", "-A", "celery_tasks", "worker", "--concurrency=1", "--task-events", "--hostname=w@test"]
    worker = subprocess.Popen(command, cwd=Path(__file__).parent, env={**os.environ, "WORKER_BROKER": sys.argv[2]})
    try:
        succeeded = threading.Event()
        threading.Thread(target=monitor, args=[succeeded], daemon=True).start()
        assert [it.get(timeout=60) for it in [add.delay(number, 1) for number in range(20)]] == list(range(1, 21))
        assert flaky.delay().get(timeout=60) == 2
        # Tasks that wait for their time must not use up the worker's prefetch.
        for _ in range(3):
            add.apply_async((0, 0), countdown=3600)
        assert add.delay(2, 2).get(timeout=60) == 4
        inspect = app.control.inspect(["w@test"], timeout=30)
        assert inspect.ping() == {"w@test": {"ok": "pong"}} and len(inspect.scheduled()["w@test"]) == 3
        deadline = time.monotonic() + 30
        while not succeeded.wait(0.5):
            assert add.delay(0, 0).get(timeout=60) == 0 and time.monotonic() < deadline
    finally:
        worker.terminate()
        assert worker.wait(30) == 0


if __name__ == "__main__":
    main()
