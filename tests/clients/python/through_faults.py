"""through_faults.py BOOTSTRAP TOPIC GROUP: an idempotent producer and two members of a group, until standard input ends."""
import os
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

bootstrap, topic, group = sys.argv[1:]
PARTITIONS = 3

admin = AdminClient({"bootstrap.servers": bootstrap})
admin.create_topics([NewTopic(topic, PARTITIONS, 3)])[topic].result(30)
lock, over, written = threading.Lock(), threading.Event(), threading.Event()
acked, seen, values, committed, wrong = {}, {}, set(), {}, []


def delivered(error, message):
    if error:
        wrong.append(f"not written: {error}")
    else:
        acked[int(message.value())] = (message.partition(), message.offset())


def produce():
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 5})
    value = 0
    while not over.is_set():
        producer.produce(topic, partition=value % PARTITIONS, value=str(value), on_delivery=delivered)
        value += 1
        producer.poll(0.004)
    if producer.flush(120):
        wrong.append("records are left in the queue")
    written.set()


def is_read():
    return written.is_set() and acked.keys() <= values


def member():
    def assigned(consumer, partitions):
        with lock:
            known = dict(committed)
        for place in consumer.committed([TopicPartition(topic, p.partition) for p in partitions], timeout=60):
            if place.offset < known.get(place.partition, -1001):
                wrong.append(f"partition {place.partition}: {place.offset} is committed, once it was {known[place.partition]}")

    consumer = Consumer({"bootstrap.servers": bootstrap, "client.rack": os.getenv("CLIENT_RACK", ""),
                         "group.id": group, "auto.offset.reset": "earliest",
                         "enable.auto.commit": False, "session.timeout.ms": 10000})
    consumer.subscribe([topic], on_assign=assigned)
    while not is_read() and not wrong:
        last = {}
        for message in consumer.consume(100, 0.2):
            if message.error():
                continue
            position, value = (message.partition(), message.offset()), int(message.value())
            with lock:
                if seen.setdefault(position, value) != value:
                    wrong.append(f"{position} was {seen[position]} and is {value}")
                values.add(value)
            last[message.partition()] = message.offset() + 1
        if not last:
            continue
        try:
            places = consumer.commit(offsets=[TopicPartition(topic, p, o) for p, o in last.items()], asynchronous=False)
        except KafkaException:
            continue  # another member has the partition now, or the coordinator moves
        with lock:
            for place in places:
                if place.error is None:
                    committed[place.partition] = max(committed.get(place.partition, 0), place.offset)
    consumer.close()


workers = [threading.Thread(target=work, daemon=True) for work in (produce, member, member)]
for worker in workers:
    worker.start()
while not (acked and seen) and not wrong:
    time.sleep(0.05)
print("works", flush=True)
sys.stdin.read()
over.set()
for worker in workers:
    worker.join(180)
assert not wrong, wrong[:3]
assert is_read(), f"{len(acked)} written, {len(seen)} read"
for value, position in acked.items():
    # a batch whose first answer got lost may be acknowledged without its offset
    assert position[1] is None or position[1] < 0 or seen[position] == value, f"{value} at {position}, where {seen.get(position)} is"
assert sorted(seen.values()) == list(range(len(acked))), "each value once"
for partition in range(PARTITIONS):
    values = [seen[position] for position in sorted(seen) if position[0] == partition]
    assert values == sorted(values), f"the order of partition {partition}"
print("ok", len(acked))
