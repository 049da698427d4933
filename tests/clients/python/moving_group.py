"""moving_group.py BOOTSTRAP TOPIC GROUP FILE [KEY=VALUE..]: a member that appends each value to FILE, until standard input ends."""
import sys
import threading

from confluent_kafka import Consumer

bootstrap, topic, group, path = sys.argv[1:5]
settings = {"auto.offset.reset": "earliest", "auto.commit.interval.ms": 200, **dict(pair.split("=", 1) for pair in sys.argv[5:])}
waiting = threading.Thread(target=sys.stdin.read)
waiting.start()
# With automatic storing, close() can commit the offsets of records that poll() has never returned.
consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group, "enable.auto.offset.store": False, **settings})
consumer.subscribe([topic])
with open(path, "ab", buffering=0) as file:
    while waiting.is_alive():
        message = consumer.poll(0.1)
        if message is not None and not message.error():
            file.write(message.value() + b"\n")
            consumer.store_offsets(message)
consumer.close()
