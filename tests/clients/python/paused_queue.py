"""paused_queue.py CLIENT URL ALLUVIUM BROKERS: a consumer gets nothing new a second after `queue pause`, and all after `resume`.

CLIENT is pika, boto3 or celery. A publisher sends a message every 50 ms throughout, and the consumer notes each in a file.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

QUEUE = "tasks"


def note(text):
    with open(os.environ["RESULTS"], "a") as file:
        file.write(f"{text}\n")


def celery_app(url):
    from celery import Celery

    app = Celery("paused_queue", broker=url)
    app.conf.update(task_acks_late=True, task_default_queue=QUEUE)
    app.task(name="note")(note)
    return app


def pika_channel(url):
    import pika

    channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
    channel.queue_declare(QUEUE, durable=True)
    return channel


def sqs_queue(url):
    import boto3

    return boto3.resource("sqs", endpoint_url=url).create_queue(QueueName=QUEUE)


def consume(client, url):
    if client == "celery":
        celery_app(url).worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle", "--without-gossip"])
    elif client == "pika":
        channel = pika_channel(url)
        channel.basic_qos(prefetch_count=10)
        for method, _, body in channel.consume(QUEUE):
            note(body.decode())
            channel.basic_ack(method.delivery_tag)
    else:
        queue = sqs_queue(url)
        while True:
            for message in queue.receive_messages(WaitTimeSeconds=20, MaxNumberOfMessages=10):
                note(message.body)
                message.delete()


def publisher(client, url):
    if client == "celery":
        app = celery_app(url)
        return lambda text: app.send_task("note", [text])
    if client == "pika":
        channel = pika_channel(url)
        channel.confirm_delivery()
        return lambda text: channel.basic_publish("", QUEUE, text)
    queue = sqs_queue(url)
    return lambda text: queue.send_message(MessageBody=text)


@contextlib.contextmanager
def publishing(publish):
    sent, stop = [], threading.Event()

    def run():
        while not stop.wait(0.05):
            publish(str(len(sent)))
            sent.append(str(len(sent)))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield sent
    finally:
        stop.set()
        thread.join()


def wait_until(is_done):
    deadline = time.monotonic() + 90
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def check(publish, received, alluvium):
    with publishing(publish) as sent:
        # The consumer has caught up, so that its own buffer is empty.
        wait_until(lambda: len(received()) >= max(10, len(sent) - 1))
        alluvium("pause")
        time.sleep(1)
        before, published = received(), len(sent)
        wait_until(lambda: len(sent) >= published + 60)
        assert received() == before, (before, received())
        alluvium("resume")
    wait_until(lambda: len(received()) >= len(sent))
    assert sorted(received()) == sorted(sent), (received(), sent)


def main(client, url, program, brokers):
    def alluvium(verb):
        subprocess.run([program, "--brokers", brokers, "queue", verb, QUEUE], check=True)

    with tempfile.NamedTemporaryFile() as results:
        publish = publisher(client, url)
        consumer = subprocess.Popen([sys.executable, "-B", __file__, client, url], env={**os.environ, "RESULTS": results.name})
        try:
            check(publish, lambda: Path(results.name).read_text().split(), alluvium)
            assert consumer.poll() is None, "the consumer has exited"
        finally:
            consumer.kill()
            consumer.wait()


if __name__ == "__main__":
    if len(sys.argv) == 3:
        consume(*sys.argv[1:])
    else:
        main(*sys.argv[1:])
