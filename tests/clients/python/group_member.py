"""group_member.py BOOTSTRAP GROUP TOPIC [KEY=VALUE..]: a consumer that prints the lines of `members.rs` until stdin ends."""
import os
import sys
import threading

from confluent_kafka import Consumer

bootstrap, group, topic, *settings = sys.argv[1:]


def say(line):
    os.write(1, f"{line}\n".encode())


def assigned(_, partitions):
    for partition in partitions:
        say(f"assigned {partition.partition}")


def subscribed():
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group, "auto.offset.reset": "earliest",
                         **dict(setting.split("=", 1) for setting in settings)})
    consumer.subscribe([topic], on_assign=assigned)
    return consumer


consumer = subscribed()
stdin = threading.Thread(target=sys.stdin.read, daemon=True)
stdin.start()
while stdin.is_alive():
    message = consumer.poll(0.5)
    if message is None:
        continue
    if not message.error():
        say(f"record {message.partition()} {message.offset()}")
        continue

    say(f"error {message.error()}")
    # librdkafka never repeats an OffsetFetch that got NOT_COORDINATOR: https://github.com/confluentinc/librdkafka/issues/5586
    if "Failed to fetch committed offsets" in message.error().str():
        consumer.close()
        consumer = subscribed()
consumer.close()
