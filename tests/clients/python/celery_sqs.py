"""celery_sqs.py URL URL: Celery's SQS transport. The client uses the first node, and the worker the second.

The transport has no result backend, so tasks append a line to a file. `sqs.rs` sets the environment, with the access key.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import boto3
from celery import Celery

URL = os.environ.get("WORKER_URL") or sys.argv[1]
QUEUES = ["celery", "celery-ordered.fifo"]
app = Celery("celery_sqs", broker=URL.replace("http://", f"sqs://{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}@"))
# A worker that shuts down waits for its long polls.
app.conf.update(task_acks_late=True, broker_transport_options={"wait_time_seconds": 1, "polling_interval": 0.1})


@app.task(name="note")
def note(text):
    with open(os.environ["RESULTS"], "a") as file:
        file.write(f"{text}\n")


@app.task(name="flaky", bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    note(f"retried-{self.request.retries}")


def is_empty(queue):
    queue.reload()
    return all(queue.attributes[f"ApproximateNumberOfMessages{it}"] == "0" for it in ["", "NotVisible", "Delayed"])


def check(worker, results):
    plain, ordered = ([f"{name}-{at}" for at in range(12)] for name in ["plain", "ordered"])
    for text in plain:
        note.delay(text)
    for text in ordered:
        note.apply_async([text], queue=QUEUES[1], MessageGroupId="one")
    flaky.delay()
    sqs = boto3.resource("sqs", endpoint_url=URL)
    queues, deadline = [sqs.get_queue_by_name(QueueName=it) for it in QUEUES], time.monotonic() + 60
    while not all(map(is_empty, queues)):
        assert worker.poll() is None and time.monotonic() < deadline, results.read_text()
        time.sleep(0.2)
    lines = results.read_text().split()
    assert sorted(lines) == sorted([*plain, *ordered, "retried-2"]), lines
    assert [it for it in lines if it in ordered] == ordered, lines


def main():
    command = [sys.executable, "-B", "-m", "celery", "-A", "celery_sqs", "worker", "--concurrency=1", "--queues", ",".join(QUEUES)]
    with tempfile.NamedTemporaryFile() as results:
        environment = {**os.environ, "WORKER_URL": sys.argv[2], "RESULTS": results.name}
        worker = subprocess.Popen(command, cwd=Path(__file__).parent, env=environment)
        try:
            check(worker, Path(results.name))
        finally:
            worker.terminate()
            assert worker.wait(30) == 0


if __name__ == "__main__":
    main()
