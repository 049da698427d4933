"""storm.py BOOTSTRAP TOPIC GROUP: 50 members of a group join, leave and fall silent for 25 seconds, while each commits what it reads."""
import faulthandler
import os
import random
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

bootstrap, topic, group = sys.argv[1:]
MEMBERS, PARTITIONS, SECONDS = 50, 12, 25
faulthandler.dump_traceback_later(100)  # if the client hangs, show where before the test times out

admin = AdminClient({"bootstrap.servers": bootstrap})
admin.create_topics([NewTopic(topic, PARTITIONS, -1)])[topic].result(20)
end = time.monotonic() + SECONDS
locks = [threading.Lock() for _ in range(PARTITIONS)]
progress, commits, refused, wrong, kept = [0] * PARTITIONS, [0], [0], [], []


def member(number):
    chance = random.Random(number)
    while time.monotonic() < end and not wrong:
        consumer = Consumer({"bootstrap.servers": bootstrap, "client.rack": os.getenv("CLIENT_RACK", ""),
                             "group.id": group, "auto.offset.reset": "earliest",
                             "enable.auto.commit": False, "session.timeout.ms": 6000, "max.poll.interval.ms": 6000})
        consumer.subscribe([topic])
        leaves = time.monotonic() + chance.uniform(6, 20)
        while time.monotonic() < min(end, leaves):
            message = consumer.poll(0.1)
            if message is None or message.error():
                continue
            if chance.random() < 0.002:
                time.sleep(7)  # so long that the others get its partitions
            partition, offset = message.partition(), message.offset() + 1
            with locks[partition]:
                try:
                    consumer.commit(message=message, asynchronous=False)
                except KafkaException:
                    refused[0] += 1
                    continue
                if offset < progress[partition]:
                    wrong.append(f"partition {partition}: {offset} was committed behind {progress[partition]}")
                progress[partition] = offset
                commits[0] += 1
        if time.monotonic() < end:
            consumer.close()
        else:
            kept.append(consumer)  # 50 members that leave one after the other would take longer than all before


members = [threading.Thread(target=member, args=(number,), daemon=True) for number in range(MEMBERS)]
for one in members:
    one.start()
producer = Producer({"bootstrap.servers": bootstrap})
while time.monotonic() < end:
    producer.produce(topic, value="x", partition=random.randrange(PARTITIONS))
    producer.poll(0.002)
producer.flush(30)
for one in members:
    one.join(60)
assert not wrong, wrong[:3]
assert commits[0] > 100, f"only {commits[0]} commits, {refused[0]} refused"
reader = Consumer({"bootstrap.servers": bootstrap, "group.id": group})
found = [place.offset for place in reader.committed([TopicPartition(topic, p) for p in range(PARTITIONS)], timeout=30)]
assert [max(offset, 0) for offset in found] == progress, f"{found} committed, {progress} acknowledged"
print(f"{commits[0]} commits, {refused[0]} refused")
print("ok", flush=True)
os._exit(0)
