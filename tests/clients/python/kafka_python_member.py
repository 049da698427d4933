"""kafka_python_member.py BOOTSTRAP GROUP TOPIC [KEY=NUMBER..]: a consumer that prints the lines of `members.rs` until stdin ends."""
import logging
import os
import sys
import threading

from kafka import ConsumerRebalanceListener, KafkaConsumer
from kafka.errors import KafkaConnectionError, UnknownBrokerIdError

bootstrap, group, topic, *settings = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)


def say(line):
    os.write(1, f"{line}\n".encode())


class Listener(ConsumerRebalanceListener):
    def on_partitions_revoked(self, revoked):
        pass

    def on_partitions_assigned(self, assigned):
        for partition in assigned:
            say(f"assigned {partition.partition}")


def consume():
    options = {key.replace(".", "_"): int(value) for key, value in (setting.split("=") for setting in settings)}
    consumer = KafkaConsumer(bootstrap_servers=bootstrap.split(","), group_id=group, auto_offset_reset="earliest", **options)
    try:
        consumer.subscribe([topic], listener=Listener())
        while stdin.is_alive():
            for records in consumer.poll(timeout_ms=500).values():
                for record in records:
                    say(f"record {record.partition} {record.offset}")
    finally:
        consumer.close(autocommit=False)


stdin = threading.Thread(target=sys.stdin.read, daemon=True)
stdin.start()
while stdin.is_alive():
    try:
        consume()
    except (KafkaConnectionError, UnknownBrokerIdError) as error:
        # A node has died, and the consumer may never read its partitions again.
        say(f"error {error}")
