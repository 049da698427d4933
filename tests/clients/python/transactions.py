"""transactions.py BOOTSTRAP PREFIX: what is committed is read, what is aborted is not, and each input is worked on once."""
import os
import sys

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

bootstrap, prefix = sys.argv[1:]
source, target = prefix + "-in", prefix + "-out"
common = {"bootstrap.servers": bootstrap, "client.rack": os.getenv("CLIENT_RACK", "")}
admin = AdminClient(common)
for created in admin.create_topics([NewTopic(source, 3, -1), NewTopic(target, 3, -1)]).values():
    created.result()


def transactional():
    producer = Producer(common | {"transactional.id": prefix, "transaction.timeout.ms": 20000})
    producer.init_transactions(30)
    return producer


def read(isolation):
    consumer = Consumer(common | {"group.id": f"{prefix}-{isolation}", "auto.offset.reset": "earliest", "isolation.level": isolation,
                                  "enable.partition.eof": True, "enable.auto.commit": False})
    consumer.subscribe([target])
    values, ends = [], set()
    while len(ends) < 3:
        message = consumer.poll(10)
        assert message is not None, "the end does not come"
        if message.error():
            assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
            ends.add(message.partition())
        else:
            values.append(message.value().decode())
            ends.discard(message.partition())
    consumer.close()
    return sorted(values)


first = transactional()
for number in range(6):
    first.begin_transaction()
    for at in range(4):
        first.produce(target, f"{'gone' if number % 2 else 'kept'} {number}{at}", partition=at % 3)
    first.flush()
    (first.abort_transaction if number % 2 else first.commit_transaction)(30)
kept = [f"kept {number}{at}" for number in (0, 2, 4) for at in range(4)]
assert read("read_committed") == kept, read("read_committed")
assert len(read("read_uncommitted")) == 24

# another producer takes the id: the open transaction is aborted, and the first one is shut out
first.begin_transaction()
first.produce(target, "gone for good")
first.flush()
second = transactional()
try:
    first.commit_transaction(30)
except KafkaException as raised:
    assert raised.args[0].code() == KafkaError._FENCED, raised
else:
    raise AssertionError("a producer that was shut out has committed")

# consume, transform, produce
plain = Producer(common)
for number in range(300):
    plain.produce(source, str(number), partition=number % 3)
plain.flush()
consumer = Consumer(common | {"group.id": prefix, "auto.offset.reset": "earliest", "enable.auto.commit": False})
consumer.subscribe([source])
done = 0
while done < 300:
    messages = consumer.consume(50, 1)
    if messages:
        second.begin_transaction()
        for message in messages:
            second.produce(target, "done " + message.value().decode())
        second.send_offsets_to_transaction(consumer.position(consumer.assignment()), consumer.consumer_group_metadata(), 30)
        second.commit_transaction(30)
        done += len(messages)
assert sum(it.offset for it in consumer.committed(consumer.assignment(), 10)) == 300
consumer.close()
assert read("read_committed") == sorted(kept + [f"done {number}" for number in range(300)])
print("ok")
