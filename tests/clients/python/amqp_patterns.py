"""amqp_patterns.py URL URL URL: the patterns of RabbitMQ's tutorials 1 to 7 with pika. Each role uses another node."""

import datetime
import decimal
import sys
import time

import pika

connections = [pika.BlockingConnection(pika.URLParameters(url)) for url in sys.argv[1:]]
sender, *receivers = [connection.channel() for connection in connections]


def wait_until(is_done):
    deadline = time.monotonic() + 60
    while not is_done():
        assert time.monotonic() < deadline
        for connection in connections:
            connection.process_data_events(0.01)


def collect(channel, queue):
    received = []
    channel.basic_consume(queue, lambda _, method, properties, body: received.append((properties, body)), auto_ack=True)
    return received


def subscribe(channel, exchange, keys):
    queue = channel.queue_declare("", exclusive=True).method.queue
    for key in keys:
        channel.queue_bind(queue, exchange, key)
    return collect(channel, queue)


def properties_arrive_unchanged():
    headers = {
        "text": "grüße", "int": -7, "long": 1 << 40, "flag": True, "none": None, "bytes": b"\xff", "list": [1, "a", {"b": 2}],
        "decimal": decimal.Decimal("19.90"), "time": datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC),
    }
    sent = pika.BasicProperties("text/plain", "utf-8", headers, 2, 3, "correlation", "reply", "60000", "id", 1800000000, "type", None, "app")
    sender.queue_declare("hello")
    sender.basic_publish("", "hello", b"x" * 300_000, sent)
    received = collect(receivers[0], "hello")
    wait_until(lambda: received)
    assert received == [(sent, b"x" * 300_000)], received[0][0]


def workers_get_one_task_each():
    sender.queue_declare("tasks", durable=True, arguments={"x-queue-type": "quorum"})
    held = {}
    for channel in receivers:
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume("tasks", lambda channel, method, _, body: held.update({body: (channel, method.delivery_tag)}))
    for task in "abc":
        sender.basic_publish("", "tasks", task)
    wait_until(lambda: len(held) == 2)
    assert held[b"a"][0] is not held[b"b"][0] and sender.queue_declare("tasks", passive=True).method.message_count == 1
    held[b"b"][0].basic_ack(held[b"b"][1])
    wait_until(lambda: len(held) == 3)
    assert held[b"c"][0] is held[b"b"][0]


def exchanges_route():
    for kind, patterns, expected in [
        ("fanout", [[""], [""]], [3, 3]),
        ("direct", [["kern.error"], ["kern.error", "cron.info"]], [1, 2]),
        ("topic", [["*.error", "kern.#"], ["#"]], [2, 3]),
    ]:
        sender.exchange_declare(kind, kind)
        all_received = [subscribe(channel, kind, keys) for channel, keys in zip(receivers, patterns)]
        for key in ["cron.info", "kern.info", "kern.error"]:
            sender.basic_publish(kind, key, key)
        wait_until(lambda all_received=all_received: all(it and it[-1][1] == b"kern.error" for it in all_received))
        assert [len(it) for it in all_received] == expected, kind


def calls_are_answered():
    def answer(channel, method, properties, body):
        channel.basic_publish("", properties.reply_to, body.upper(), pika.BasicProperties(correlation_id=properties.correlation_id))
        channel.basic_ack(method.delivery_tag)

    receivers[1].queue_declare("rpc")
    receivers[1].basic_consume("rpc", answer)
    for queue in [sender.queue_declare("", exclusive=True).method.queue, "amq.rabbitmq.reply-to"]:
        replies = collect(sender, queue)
        sender.basic_publish("", "rpc", "ping", pika.BasicProperties(reply_to=queue, correlation_id="7"))
        wait_until(lambda replies=replies: replies)
        assert (replies[0][0].correlation_id, replies[0][1]) == ("7", b"PING")


def publishes_are_confirmed():
    sender.confirm_delivery()
    sender.queue_declare("confirmed")
    sender.basic_publish("", "confirmed", "stored", mandatory=True)
    assert receivers[0].basic_get("confirmed")[2] == b"stored"
    try:
        sender.basic_publish("", "nowhere", "returned", mandatory=True)
    except pika.exceptions.UnroutableError:
        return
    raise AssertionError("the message was not returned")


def heartbeats_keep_an_idle_connection_open():
    with pika.BlockingConnection(pika.URLParameters(sys.argv[1] + "?heartbeat=1")) as connection:
        # pika closes a connection after the timeout and five seconds more without a frame.
        connection.sleep(13)
        connection.channel()


properties_arrive_unchanged()
workers_get_one_task_each()
exchanges_route()
calls_are_answered()
publishes_are_confirmed()
for connection in connections:
    connection.close()
heartbeats_keep_an_idle_connection_open()
